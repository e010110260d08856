"""The Redis-compatible side of a node: the messages that clients publish and the keys they share.

`server` listens. `connection` moves a client's bytes in the protocol that `resp` parses and writes.
`client` holds what a client has set and subscribed to, and `commands` answers its requests.
`pubsub` delivers messages to subscribers. `meshlb.node.redis_service` wires all this into a node,
and `meshlb.cluster` carries it between members.
"""
