"""The upstream side of the proxy: pools, backends, their connections, health and addresses.

`pool` builds a configured pool at run time, and `backend` holds the state of one backend.
`discovery` finds backends and resolves their host names, `health` probes them, `slow_start` warms
them up, and `backend_watch` runs all three. `connections` finds a backend connection for a request.
If the backend is at its connection limit, the request first waits in `queueing`. `waits` measures
how long a request has waited.

`meshlb.proxy` receives clients and responds to them; `meshlb.core.affinity` decides which backend a
session belongs to.
"""
