"""The layer over the operating system and OpenSSL: sockets, TLS, file descriptors and DNS.

- `reactor` is the epoll loop that calls the handlers of ready sockets, and `deadlines` is its timer
  wheel for time-outs. `stream` wraps one socket in the reactor. `direct_poll` lets the reactor
  bypass trio's loop, and `pipe` splices bulk data from socket to socket. `alarms` are the timers
  of periodic work.
- The packages `sockets`, `tls`, `dns` and `addresses` each cover one subject.
- `fd_passing` sends descriptors to another process, and `descriptors` limits how many are open.
- `memory_order` has memory barriers for shared memory, and `start_progress` detects a start-up
  that hangs.
- `acme_client`, `websocket_client` and `callbacks` are for use by trio tasks.

Nothing here knows about sessions, backend pools or cluster members.
"""
