"""The entry point of the command `meshlb`, and of `python -m meshlb`.

Importing the commands takes a fraction of a second. This module does what cannot wait that long: it
blocks signals that a node handles later, asks the service manager for more time to start, makes
imports cheaper, and checks for FIPS mode.
"""

import atexit
import gc
import os
import signal
import sys

GC_THRESHOLD = 100_000
"""The garbage collector's threshold for commands other than `run`.

It is above the number of objects that their imports create, since imports leave little garbage.
"""

GC_THRESHOLDS_OF_START = (10_000, 1_000_000)
"""The collector's thresholds while a node imports its modules: it searches only new objects.

That frees the 2 MB of classes that decorators have replaced, which would otherwise never be freed.
"""


def main() -> None:
    """Run the command line, and exit."""
    if sys.argv[1:2] == ["run"]:
        gc.set_threshold(*GC_THRESHOLDS_OF_START)
        # structlog and httpx import `rich` if they can, but it is not in the copy of the program
        # that a node keeps.
        sys.modules.setdefault("rich", None)  # type: ignore[arg-type]  # as if not installed
        # These signals would end the process, so they wait until the node can handle them.
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP, signal.SIGUSR2})
        if os.getpid() == 1:
            # As PID 1 of a container, the process gets no SIGTERM unless it has a handler.
            signal.signal(signal.SIGTERM, lambda *_: os._exit(128 + signal.SIGTERM))
        from meshlb.net.start_progress import begin_extending

        # This keeps extending systemd's start time-out while the start makes progress.
        begin_extending()
        from meshlb.files.unused_imports import defer_unused_imports

        defer_unused_imports()
    else:
        gc.set_threshold(GC_THRESHOLD)
        atexit.register(gc.freeze)  # Python would search all modules for garbage as it exits.
    from meshlb.fips_mode import ignore_unusable_policy, why_unusable

    ignore_unusable_policy()
    if reason := why_unusable():
        from meshlb.cli.exit_codes import NodeRefusedError, run_and_exit

        def refuse() -> None:
            raise NodeRefusedError(reason)

        run_and_exit(refuse, sys.argv[1:])
    from meshlb.cli.commands import main as run_command

    run_command(prog_name="meshlb")


if __name__ == "__main__":
    main()
