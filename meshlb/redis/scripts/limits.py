"""The limits on one run of a Lua script. A script that exceeds one gets an error.

The script's process enforces most. The node reports them, and for that must not have to load Lua.
"""

from typing import Final

INSTRUCTIONS_MAX: Final = 5_000_000
"""The most Lua instructions in one run of a script, which take some 50 ms."""

CALLS_MAX: Final = 50_000
"""The most Redis commands in one run of a script.

Laravel calls one for each due job. This many stay within `INSTRUCTIONS_MAX`.
"""

CALL_BYTES_MAX: Final = 8 * 1024 * 1024
"""The maximum size of a command with its arguments; MSET stores several values of up to 1 MiB."""

MEMORY_BYTES_MAX: Final = 64 * 1024 * 1024
"""The limit of Lua's memory during a run, including all scripts that are kept compiled."""

REPLY_BYTES_MAX: Final = 32 * 1024 * 1024
"""The limit for the size of the value that a script returns.

Job queues return all due jobs. The node and the script's process each hold them a few times.
"""

OUTPUT_BYTES_MAX: Final = 4 * REPLY_BYTES_MAX
"""The most that the node holds for scripts until their changes are committed.

It bounds the commands of one script together, and also the results and messages of all scripts in
one transaction. Moving a backlog of jobs takes up to half of it.
"""

CPU_S_MAX: Final = 2.0
"""The CPU time that one script may take; after that, the kernel ends the process.

The limit on instructions is not enough: Lua counts none within a pattern search, which can take
years.
"""

REPLIES_PER_GRANT: Final = 1_000
CPU_S_PER_GRANT: Final = 0.2
"""The CPU time that a script gains for each `REPLIES_PER_GRANT` replies that it has waited for.

Each such reply takes two context switches, which cost some 50 µs on a slow virtual machine.
Without the grant, a script would be ended there before it has called `CALLS_MAX` commands.
"""

SCRIPT_S_MAX: Final = 300.0
"""The wall-clock time that one script may take, including everything that it waits for.

Beyond it the kernel ends the process, so that a bug which makes it wait forever is noticed.
"""

OUT_OF_MEMORY_EXIT_CODE: Final = 3
"""The exit code of a script's process that has run out of memory outside Lua."""

DEPTH_MAX: Final = 40
"""How deeply tables may be nested."""
