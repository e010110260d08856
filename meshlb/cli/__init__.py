"""The command line `meshlb`: every command and its options, what it prints, and its exit code.

`commands` lists the commands. Those that set up a node are in `setup`, those that show its state
are in `inspect`, and those that change it are in `steer`. They talk to a node's admin API through
`client`. `options` has the options that several commands share. The node and the demo themselves
live elsewhere.

A command imports what it needs only when it is called. See docs/commands.md.
"""
