"""The Redis-compatible server of a node: publish and subscribe, and keys that all nodes share.

`clients` handles the connections, and `protocol` parses requests and encodes replies. `commands`
answers the requests, using `keys`, `transactions`, `scripts` and `pubsub`.

`meshlb.node.redis.redis_service` wires all this into a node, and `meshlb.cluster` carries the
messages and keys between the members of the cluster.
"""
