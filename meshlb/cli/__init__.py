"""The command line `meshlb`: every command and its options, what it prints, and its exit code.

Each family of commands has a module; `commands` lists them, and `options` has the options that
several share. Commands that talk to a node do so through `client`, and `show` prints the responses.
The node and the demo themselves live elsewhere.

A command imports what it needs only when it is called. See docs/steering.md, "Commands".
"""
