"""The admin API, through which operators inspect a node and change the cluster.

The module `serve` accepts a connection, `guard` checks access, and `api` passes the request to its
handler in `routes`. A handler reads from `meshlb.monitoring`, or changes the node. Logic that is
too long for a handler is in `commands`.
"""
