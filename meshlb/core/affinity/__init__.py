"""Session affinity: the session key, the load-balancer cookie, and the choice of a backend.

`backend_chooser` makes a `decision`, and names the parts that help it.

If a route has several pools, `split` picks one first, with the help of `version_pins`. How nodes
agree on the pin of a new key is the subject of `pins`. `dispatch` says what a client does next
after a wait or a failure.
"""
