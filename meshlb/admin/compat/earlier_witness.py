"""A minimal admin API for a witness of 0.3.0 or 0.3.1 that runs while this release is installed.

Such a witness (a member that only votes) imports its admin API at the first request, usually that
of `meshlb upgrade`. The API of this release does not fit the modules that it has already loaded, so
it gets this module instead, which can do little but upgrade.

This module may use only what those releases have, and has to keep the names that they import.
"""

import sys
from typing import Any

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from meshlb.admin.guard import error_response


def replace_api_if_needed() -> None:
    """In a node of 0.3.0 or 0.3.1, put this module in the place of those of its admin API."""
    is_node = "meshlb.node.admin.startup" in sys.modules
    # From 0.3.2 on, a node imports from its own copy of the program (`kept_program`).
    if is_node and "meshlb.files.kept_program" not in sys.modules:
        for name in ("meshlb.node.admin.api", "meshlb.node.admin.view"):
            sys.modules.setdefault(name, sys.modules[__name__])


class LiveNode:
    """Wraps the running node; 0.3.0 and 0.3.1 import this class by its name."""

    def __init__(self, node: Any) -> None:
        self.node = node

    async def run(self) -> None:
        """Return at once, as this API has no tasks."""


def build_app(view: LiveNode) -> Starlette:
    """Return an API that serves `/v1/upgrade` and `/healthz`, and asks for an upgrade elsewhere."""
    # This is the module of 0.3.0 or 0.3.1, which the witness has already loaded.
    upgrading = sys.modules["meshlb.node.upgrade.upgrading"]

    async def upgrade(request: Request) -> Response:
        try:
            successor = await view.node.upgrade()
        except upgrading.UpgradeError as error:
            return error_response(409, "not_upgraded", str(error), faults=error.faults)
        return JSONResponse({"pid": successor.pid, "admin": successor.admin}, 202)

    async def healthz(request: Request) -> Response:
        return JSONResponse({"status": "ok"})

    async def refuse(request: Request, error: Exception) -> Response:
        message = "another version was installed while this node ran; run `meshlb upgrade`"
        return error_response(503, "upgrade_needed", message)

    routes = [Route("/v1/upgrade", upgrade, methods=["POST"]), Route("/healthz", healthz)]
    return Starlette(routes=routes, exception_handlers={404: refuse})
