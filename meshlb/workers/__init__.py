"""Runs a node as several processes: the main process, and the workers that serve its clients.

The main process is the one that was started. It takes part in the cluster, writes the stick table,
runs health checks, answers the admin API and holds the listening sockets. The workers accept
clients on these sockets and relay their traffic. They read the stick table directly from the main
process's store, and ask the main process for everything else over a Unix socket, in batches.

`supervisor`, `worker_slot`, `worker_process` and `table_server` are the main process's side;
`template`, `worker` and `table` are a worker's. `health` has both ends of the messages about
backends. Between the two sides are `messages`, `channel`, and the `scoreboard`, a piece of shared
memory. `control` applies the main process's notices and commands to a data plane (the proxying part
of a process), including the main process's own.

After a hot upgrade, an old process that still has clients keeps running (`earlier_process`), and
reports to the node's current process over a Unix socket (`control_channel`).
"""
