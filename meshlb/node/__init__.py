"""The parts of a node that connect the proxy, the cluster and the workers.

`serving` hides from the rest of the node whether worker processes serve the clients. `upgrade`
hands everything over to the next process in a hot upgrade, and `config` applies a new
configuration. `meshlb.lifecycle` builds and runs these parts.

Many parts last for one membership: the time from joining the cluster until the process leaves or
hands over. If an upgrade fails, the process builds them again for its next membership.
"""
