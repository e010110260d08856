"""Marks log lines with their priority when stderr goes to the journal of systemd.

The journal reads the priority from a prefix of each line (see sd-daemon(3)), so that
`journalctl -p warning` finds the line. This module imports nothing slow, because every command
needs it to report errors.
"""

import os

PRIORITIES = {"critical": 2, "error": 3, "warning": 4, "info": 6, "debug": 7}
"""The syslog priority of each log level."""

STDERR = 2


def stderr_is_journal() -> bool:
    """Return whether stderr goes to the journal: $JOURNAL_STREAM names its device and inode."""
    journal_stream = os.environ.get("JOURNAL_STREAM")
    if journal_stream is None:
        return False
    try:
        status = os.fstat(STDERR)
    except OSError:  # It was closed.
        return False
    return journal_stream == f"{status.st_dev}:{status.st_ino}"


def with_priority(text: str, level: str) -> str:
    """Return the text with the priority before each of its lines."""
    prefix = f"<{PRIORITIES.get(level, PRIORITIES['info'])}>"
    return prefix + text.replace("\n", f"\n{prefix}")
