"""The worker program; the main process runs `python -m meshlb.workers FD PID LEVEL FORMAT`."""

import gc
import sys

if __name__ == "__main__":
    gc.disable()  # `main` enables it again once everything is imported.
    # structlog imports `rich` if it can, but the node's copy of the program does not include it.
    sys.modules.setdefault("rich", None)  # type: ignore[arg-type]  # as in `meshlb.__main__`
    from meshlb.workers.template import main

    main(*sys.argv[1:])
