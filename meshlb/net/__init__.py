"""All that this process asks of the operating system and OpenSSL: sockets, TLS, descriptors, names.

- `reactor` calls the handlers of ready sockets, `deadlines` keeps their time-outs, `stream` is one
  socket in the reactor, `direct_poll` saves it passes of trio's loop, and `pipe` moves bulk data
  from socket to socket. `alarms` are the timers of periodic work.
- `sockets`, `tls`, `dns` and `addresses` each have one subject.
- `fd_passing` sends descriptors to another process, and `descriptors` limits how many are open.
- `memory_order` orders accesses to shared memory, and `start_progress` watches a start.
- `acme_client`, `websocket_client` and `callbacks` serve trio tasks.

Nothing here knows what a pin, a pool or a member is.
"""
