"""Builds a node from its parts, and runs it. Only this package has the whole `Node`.

`process` runs one process of a node, and `wiring` one *membership*: the time from joining the
cluster until the process leaves or hands over. `startup` adds the monitoring and the admin API once
clients are served.
"""
