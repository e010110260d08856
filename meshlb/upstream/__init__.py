"""The side of the backends: pools, backends, their connections, health and addresses.

`pool` builds a pool of the configuration from its parts, and `backend` is one backend. `discovery`
finds backends and the addresses of their host names, `health` probes them, `slow_start` warms them
up, and `backend_watch` runs all three. `connections` finds a connection for a request, after
`queueing` if the backend is full; `waits` measures how long that takes.

`meshlb.proxy` receives clients and responds to them; `meshlb.core.affinity` decides which backend a
session belongs to.
"""
