"""Publish and subscribe: messages from a client of any node to the subscribers of all nodes.

`hub` delivers publications to subscribers of this node (`subscriptions`) and of other members
(`payloads`). Decision: docs/adr/0020-publish-and-subscribe-on-the-mesh.md.

A node that receives too slowly misses messages once 32 MiB wait for it. PUBLISH, `PUBSUB NUMSUB`,
`CHANNELS` and `NUMPAT` count the clients of all nodes, so Socket.IO knows how many servers must
answer `fetchSockets()`.
"""
