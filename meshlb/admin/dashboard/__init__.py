"""The dashboard: one page, which is put together from the files of this folder.

The page needs nothing from elsewhere, so it is a single response that works below any path.
"""

from functools import cache
from typing import Final

from meshlb.files.kept_imports import package_file

SCRIPTS: Final = (
    *("elements", "api", "runbooks"),
    *("overview", "traffic", "pools", "routes", "sessions", "main"),
)
"""The scripts in the order in which they run; they share one scope."""

CONTENT_SECURITY_POLICY: Final = (
    "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; "
    "connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'"
)
"""Allows the page only its inline style and script, and requests to its own origin."""


@cache
def page(*, is_read_only: bool) -> str:
    """Return the HTML of the page; a read-only one has no buttons that change anything."""

    def read(name: str) -> str:
        # This gives the file as it was when the node started.
        return package_file(__name__, name).decode()

    script = "\n".join(['"use strict";', *(read(f"{name}.js") for name in SCRIPTS)])
    return (
        read("page.html")
        .replace("<body>", '<body class="reader">' if is_read_only else "<body>")
        .replace("<style></style>", f"<style>\n{read('style.css')}</style>")
        .replace("<script></script>", f"<script>\n{script}</script>")
    )
