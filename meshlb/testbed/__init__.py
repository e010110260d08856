"""Exercises a cluster as its users do, for `meshlb demo` and for `meshlb drill` (failure tests).

`clients` has simulated clients that reconnect through any node, and `judgement` decides whether
they reached the right backend. `machines` simulates three machines with floating IP addresses, one
of which can be cut off. `child` runs each node as a subprocess. Nothing here is part of a node.
"""
