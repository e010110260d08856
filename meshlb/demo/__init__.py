"""`meshlb demo`: a whole cluster on one machine, with clients that check its guarantees.

`director` runs the demo. `stage` sets up its nodes and backends, each as a process, and `backend`
is the program of the backends. `client` simulates the clients, whose results `meshlb.testbed`
judges. `mesh_watch` polls the nodes' admin APIs, `story` is the event log, and `view` shows all of
that in a terminal. The command line is in `meshlb.cli.demo`; nothing here is part of a node.
"""
