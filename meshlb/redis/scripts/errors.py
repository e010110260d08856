"""The errors that a library raises in a script, or that end the script.

This module imports little, because the process that runs scripts loads it.
"""

from typing import Final

from meshlb.errors import MeshlbError

DOES_NOT_COMPILE: Final = "ERR Error compiling script"
"""The start of the reply to a script that is not valid Lua."""


class ScriptError(MeshlbError):
    """A script has asked for something impossible; the text is the reply."""


class ScriptAbortedError(ScriptError):
    """A limit is reached, or the script need not continue; the script cannot catch this error."""
