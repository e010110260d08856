"""Members that agree, peer to peer, which backend a session key is pinned to.

This package connects the pure state machines of `meshlb.core` to sockets, clocks and the store. The
rest of a node uses it through `mesh`. `member_loop` runs three state machines: `membership` (SWIM),
`pins` (the stick table) and `values` (the keys of Redis clients, and the cluster's own records such
as certificates). `dispatcher` passes each event and message to the part that handles it, and
`transport` carries the messages. `addresses` and `backends` are further subjects that members talk
about.

"Stream" and "link" both mean the TCP connection to a peer. To seal is to encrypt and authenticate.
Table time is the clock by which pins expire. A lockdown is the state of a node while stolen secrets
are being replaced; see `secrets`.
"""
