"""The admin API: how operators ask a node and give it orders.

`serve` and `guard` admit a request, and `api` passes it to its function in `routes`. That reads
from `meshlb.monitoring`, or changes the node; longer work is in `commands`.
"""
