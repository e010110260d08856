"""Builds a node from its parts, and runs it. Only this package has the whole `Node`.

`process` runs the main process of a node. `wiring` builds the `Node`, which lasts from joining the
cluster until the process leaves or hands over to a new process, and `phases` runs it. `startup`
adds the monitoring and the admin API once clients are served.
"""
