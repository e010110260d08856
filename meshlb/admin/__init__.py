"""The admin API, through which operators inspect a node and change the cluster.

`serve` accepts a connection, `guard` checks access, and `api` passes the request to a function in
`routes`. A route reads from `meshlb.monitoring`, or changes the node; longer work is in `commands`.
"""
