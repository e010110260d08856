"""Fails if a node needs more CPU than the last release, however busy the machine is.

`rows` says what is counted, `cluster` counts it, `lockstep` makes the counts repeatable, and
`verdict` compares them. `tests/bench/README.md` says how to use the gate.
"""
