"""A node: the only package that knows the proxy, the cluster, the workers and the admin API.

`process` runs one process of a node, and `wiring` one *membership*: the time from joining the
cluster until the process leaves or hands over. `serving` hides whether workers serve the clients.
`upgrade` hands everything over to the next process, and `config` applies another configuration.
`startup` adds the monitoring and the admin API once clients are served.
"""

from meshlb.node.process import run

__all__ = ["run"]
