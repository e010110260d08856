"""Says what WSGI makes of the fields of a request, on Python's own wsgiref.

Run as `python -m tests.peers.backends.variables --name NAME --port PORT`.
"""

import json
from collections.abc import Iterable
from typing import Any
from wsgiref.simple_server import make_server

from tests.peers.backends.arguments import parse_arguments


def application(environ: dict[str, Any], start_response: Any) -> Iterable[bytes]:
    """The variables of the request that stand for its fields, as JSON."""
    said = {name: value for name, value in environ.items() if name.startswith("HTTP_")}
    start_response("200 OK", [("Content-Type", "application/json")])
    return [json.dumps(said).encode()]


if __name__ == "__main__":
    make_server("127.0.0.1", parse_arguments().port, application).serve_forever()
