"""Publish and subscribe: messages from a client of any node to the subscribers of all nodes.

`hub` delivers each published message to the subscribers of this node, which `subscriptions` stores,
and sends it to the other members, in the format that `payloads` defines. Decision:
docs/adr/0020-publish-and-subscribe-on-the-mesh.md.

A node that receives too slowly misses messages once 32 MiB are queued for it. PUBLISH,
`PUBSUB NUMSUB`, `CHANNELS` and `NUMPAT` count the clients of all nodes, so Socket.IO knows how many
servers must answer `fetchSockets()`.
"""
