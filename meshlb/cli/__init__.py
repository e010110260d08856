"""The command line `meshlb`: every command and its options, what it prints, and its exit code.

`commands` lists the commands. Those that make a node are in `setup`, those that show its state in
`inspect`, and those that change it in `steer`; they talk to a node through `client`. `options` has
the options that several share. The node and the demo themselves live elsewhere.

A command imports what it needs only when it is called. See docs/commands.md.
"""
