"""Derives the fields of a backend that releases up to 0.4.1 report in another form."""

from meshlb.monitoring.decoded_views import decode
from meshlb.views import BackendView, ClusterLoadView


def with_legacy_flags(backend: BackendView) -> BackendView:
    """Fill in `in_panic` and `is_idle_backup`, which releases up to 0.4.1 report only as text.

    A backend in panic serves although its health check fails. An idle backup gets no new sessions.
    """
    from_text = {
        "in_panic": "serves although its check fails: " in backend.reason,
        "is_idle_backup": "backup" in backend.reserve,
    }
    # If the node has sent these fields itself, its values win.
    return decode(BackendView, {**from_text, **backend.json})


def cluster_load(backend: BackendView) -> ClusterLoadView:
    """Return the load of all nodes on a backend, which nodes up to 0.2.0 report in two parts."""
    if not backend.lacks("cluster"):
        return backend.cluster
    return ClusterLoadView(
        connections=backend.connections + backend.connections_elsewhere,
        waiting=backend.waiting + backend.waiting_elsewhere,
    )
