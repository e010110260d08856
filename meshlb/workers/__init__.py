"""Several processes for one node: the main process, and the workers that serve its clients.

The main process is the one that was started. It takes part in the cluster, writes the stick table,
runs health checks, answers the admin API and holds the listening sockets. Its *workers* accept
clients on these sockets and move the bytes. They read the stick table directly from the main
process's store, and ask the main process for everything else over a Unix socket, in batches.

`supervisor`, `worker_slot`, `worker_process` and `table_server` are the main process's side;
`template`, `worker` and `table` are a worker's. `health` has both ends of the messages about
backends. Between the two sides are `messages`, `channel`, and the `scoreboard`, a piece of shared
memory. `control` carries out notices and commands in each data plane, including the main process's
own.

After an upgrade, a process that still has clients becomes an `earlier_process`, and reports to the
node's current process over a Unix socket (`control_channel`).
"""
