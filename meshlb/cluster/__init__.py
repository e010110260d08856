"""Members that agree, peer to peer, which backend a session key is pinned to.

This package connects the pure state machines of `meshlb.core` to sockets, clocks and the store. A
node uses `mesh`. `member_loop` runs three state machines: `membership`, `pins` and `values`.
`dispatcher` passes each event and message to the part that handles it, and `transport` carries
them. `addresses` and `backends` are further subjects that members talk about.

A *stream* or *link* is the TCP connection to a peer. To *seal* is to encrypt and authenticate.
*Values* are the keys of Redis clients, and the cluster's own records such as certificates. *Table
time* is the clock by which pins expire. For *lockdown*, see `secrets`.
"""
