"""Publish and subscribe: messages from a client of any node to the subscribers of all nodes.

`hub` delivers each published message to the subscribers of this node, which `subscriptions` stores.
`sender` sends it to the other members, in the format that `payloads` defines, and keeps it in a
`replay_log` until each member's `receiver` has acknowledged it. If it has to be dropped earlier,
`lost_channels` tells which subscribers have missed it. `event_demand` limits keyspace events to
those that somebody wants, and `barrier` waits until the other members have what was sent. Decision:
docs/adr/0020-publish-and-subscribe-on-the-mesh.md.

PUBLISH, `PUBSUB NUMSUB`, `CHANNELS` and `NUMPAT` count the clients of all nodes, so Socket.IO knows
how many servers must answer `fetchSockets()`.
"""
