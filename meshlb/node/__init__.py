"""The parts of a node that connect the proxy, the cluster and the workers.

`serving` hides whether workers serve the clients. `upgrade` hands everything over to the next
process, and `config` applies another configuration. `meshlb.lifecycle` builds and runs them.
"""
