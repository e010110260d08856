"""The errors that a library raises in a script, or that end the script.

This module imports little, because the process that runs scripts loads it.
"""

from meshlb.errors import MeshlbError


class ScriptError(MeshlbError):
    """A script has asked for something impossible; the text is the reply."""


class ScriptAbortedError(ScriptError):
    """A limit is reached, or the script need not continue; the script cannot catch this error."""
