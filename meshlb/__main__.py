"""The command `meshlb`, also as `python -m meshlb`.

Owns what cannot wait until the commands are imported, which takes a part of a second: signals that
a node obeys later, the request for more time to start, settings that make imports cheaper, and the
check for FIPS mode.
"""

import atexit
import gc
import os
import signal
import sys

COLLECT_AFTER = 100_000
"""New objects before a command collects garbage: more than its imports make, which leave little."""


def main() -> None:
    """Run the command line, and exit."""
    if sys.argv[1:2] == ["run"]:
        gc.disable()  # Until all is imported: the node enables it.
        # Optional for structlog and httpx, and not part of the node's copy of its program.
        sys.modules.setdefault("rich", None)  # type: ignore[arg-type]  # as if not installed
        # These signals would end the process, so they wait until the node can handle them.
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP, signal.SIGUSR2})
        if os.getpid() == 1:
            # The kernel keeps the first process of a container from what it does not handle.
            signal.signal(signal.SIGTERM, lambda *_: os._exit(128 + signal.SIGTERM))
        from meshlb.net.start_progress import begin_extending

        begin_extending()
    else:
        gc.set_threshold(COLLECT_AFTER)
        atexit.register(gc.freeze)  # Python would search all modules for garbage as it exits.
    from meshlb.cli.fips_mode import why_unusable

    if reason := why_unusable():
        sys.exit(f"meshlb: {reason}")
    from meshlb.cli.commands import main as read

    read(prog_name="meshlb")


if __name__ == "__main__":
    main()
