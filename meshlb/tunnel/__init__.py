"""Tunnels forward bytes both ways between a client and a backend.

`registry` holds all tunnels of a process; `tunnel` defines a tunnel and its two ends.
`websocket_closing` ends WebSockets with a Close frame, and `surplus_closing` chooses some for a
rebalance.

`proxy` handles what comes before a tunnel (an upgrade request or a TCP connection), and
`proxy.upgrade.handover` sends tunnels to another process.
"""
