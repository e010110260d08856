"""Finds the command by which users can run this program from their current directory.

Commands that the demo or a proxy suggests must work when they are pasted into a shell.
"""

import os
import shutil
import sys
from pathlib import Path


def own_command() -> str:
    """Return the command `meshlb` as a shell in the current directory finds it."""
    if shutil.which("meshlb"):
        return "meshlb"
    script = Path(sys.executable).with_name("meshlb")
    return os.path.relpath(script) if script.exists() else f"{sys.executable} -m meshlb"
