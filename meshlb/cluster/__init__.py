"""Members that agree, peer to peer, which backend a session key is pinned to.

This package connects the pure state machines of `meshlb.core` to sockets, clocks and the store. A
node uses `mesh`, which is built from

* `member_loop`, which hears, decides, commits and tells for the three machines that follow;
* the member: `dispatcher` (passes each event and message to the part that handles it),
  `member_changes`, `seeds`, `joining`, `options`;
* pins: `stick_table` (for the proxy), `replicated_pins`, `replication`, `table_transfer`,
  `anti_entropy`, `interfaces`, `pin_history`;
* values: `values`, `value_peers`;
* streams and datagrams: `links`, `link`, `link_handshake`, `datagrams`, `secrets`;
* messages to all members: `broadcasts`, `backend_states`, `backend_loads`.

Not here: which members are alive and which pin wins (`meshlb.core`), the encoding of messages
(`meshlb.wire`), pins on disk (`meshlb.store`), and everything that serves clients (`meshlb.proxy`),
which the cluster does not know.
"""
