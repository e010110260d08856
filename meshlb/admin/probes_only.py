"""The admin API of a node whose monitoring cannot start because of a bug.

Such a node still serves its clients. So it has to answer the liveness and readiness probes, or its
supervisor would stop it.
"""

from starlette.responses import JSONResponse, Response

from meshlb.admin.guard import error_response


def probe_response(path: str, why_not_ready: str) -> Response:
    """Return the response to a request for `path`; `why_not_ready` is empty for a ready node."""
    if path == "/healthz":
        return JSONResponse({"status": "ok"})
    if path != "/readyz":
        return error_response(500, "internal", "monitoring cannot start; see the node's log")
    if why_not_ready:
        return error_response(503, "not_ready", why_not_ready)
    return JSONResponse({"status": "ready"})
