"""What the sessions of a drill send, and how they read the responses.

`attempt` is the interface of all kinds of traffic, and `choice` picks an implementation: `web` for
HTTP and WebSockets, `socket_io` for Socket.IO, `raw` for TCP, UDP and CONNECT, `values` for the
Redis port, and `probe` for the operator's own client. `connections` opens their streams. Nothing
here knows the admin API or the fault.
"""
