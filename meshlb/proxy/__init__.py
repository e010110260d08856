"""Serves the clients of all listeners: their connections, requests, logins and datagrams.

`data_plane` assembles all these parts for one process. A client comes in through `listeners`,
passes `admission`, and speaks `http1` or `http2`. Each of its requests is handled by an `exchange`,
unless the C code of the `fast_path` serves it. `routing` finds the request's route, which has
`filters` and one of the `actions`. The folders are layers: see docs/architecture.md.
"""
