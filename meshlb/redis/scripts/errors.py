"""The errors of Lua scripts: those that a function such as `cjson.decode` raises, and fatal ones.

This module imports little, because the process that runs scripts loads it, and should start
quickly.
"""

from typing import Final

from meshlb.errors import RefusalError

DOES_NOT_COMPILE: Final = "ERR Error compiling script"
"""The start of the reply to a script that is not valid Lua."""


class ScriptError(RefusalError):
    """A script has failed, or has asked for something impossible; the message is the reply."""


class ScriptAbortedError(ScriptError):
    """The script has hit a limit, or the node has abandoned it; it cannot catch this error."""
