"""Session affinity: the session key, the load-balancer cookie, and the choice of a backend.

Start with `backend_chooser`, which routes a request within one pool and lists the modules that help
it. Its result is described in `decision`. `dispatch` says what a client does next after a wait or a
failure.

If a route has several pools, `split` picks one first, with the help of `version_pins`. How the
nodes agree on the pin of a new key is the subject of `meshlb.core.pins`.
"""
