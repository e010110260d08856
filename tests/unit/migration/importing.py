"""Configurations of other proxies in tests, as texts, and what they become."""

import tomllib
from pathlib import Path, PurePath
from types import SimpleNamespace
from typing import Any

from meshlb.config import parse
from meshlb.config.schema import ListenerSettings, PoolSettings
from meshlb.core.affinity.keys.session_key import KeyRule, extract_key
from meshlb.core.protocols.http.request import RequestParser
from meshlb.migration.convert import Conversion, convert_text
from meshlb.proxy.actions.redirect import Redirect
from meshlb.proxy.routing.routes_from_settings import ListenerPools

HAPROXY = """
defaults
    mode http
frontend www
    bind :80
    %s
    default_backend app
backend app
    server s1 10.0.0.1:80
"""


def imported(text: str, folder: Path | None = None, *, has_files: bool = False) -> Conversion:
    """The new file and its notes; without `folder` nothing that the text names is there."""
    secrets = folder or PurePath("/secrets")
    return convert_text(
        text, "file", None, directory=folder or Path(), secrets=secrets, has_files=has_files
    )


def listener_of(found: Conversion) -> dict[str, Any]:
    """The only listener."""
    (listener,) = tomllib.loads(found.text)["listener"]
    return dict(listener)


def whole_listener(found: Conversion) -> dict[str, Any]:
    """The only listener, where all of the old file was carried over."""
    assert not found.notes, list(found.notes.lines())
    return listener_of(found)


def served(found: Conversion, folder: Path = Path()) -> ListenerSettings:
    """The only listener, as a node has it."""
    (listener,) = parse(found.text, directory=folder).listeners
    return listener


def ends(found: Conversion, *paths: str, host: str = "x", **request: Any) -> list[str]:
    """Where requests end, where all of the old file was carried over."""
    assert not found.notes, list(found.notes.lines())
    listener = served(found)
    return [http_answer(listener, host, path, **request) for path in paths]


def http_answer(
    listener: ListenerSettings,
    host: str,
    path: str,
    client: bytes = b"192.0.2.1",
    method: str = "GET",
) -> str:
    pools: Any = {
        name: SimpleNamespace(name=name, connector=name, cookie_name=None, settings=PoolSettings())
        for name in listener.pools
    }
    request = RequestParser().parse(f"{method} {path} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
    assert request is not None
    is_secure = listener.tls is not None
    route = ListenerPools(listener, pools).routes.select_route(
        request, client=client, secure=is_secure
    )
    if isinstance(route.action, Redirect):
        return route.action.location(request).decode()
    if route.split is not None:
        return route.split.name
    if route.pool is None:
        return str(route.action.status)
    seen = route.filters.backend_target(request.target).decode()
    return route.pool.name if seen == path else f"{route.pool.name}:{seen}"


def log_options_and_notes(text: str) -> tuple[dict[str, Any], str]:
    """Import `text`; return the listener's access log and tracing options, and the notes."""
    found = imported(text)
    options = {k: v for k, v in listener_of(found).items() if k.startswith(("access_log", "trac"))}
    return options, "\n".join(found.notes.lines())


def key_in(old_file: str, target: str, host: str = "Team.example:8443") -> str | None:
    """Return the key that the imported rules find in a request; nothing may have been lost."""
    found = imported(old_file)
    assert not [*found.notes.urgent()]
    request = RequestParser().parse(f"GET {target} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
    for each in parse(found.text, directory=Path()).pools["a"].sticky:
        form = {"is_shared": each.shared, "regex": each.regex, "ignores_case": each.ignore_case}
        if key := extract_key(KeyRule(each.by, each.key_name, 1, **form), request, b"192.0.2.1"):
            return key.decode()
    return None


def pool_and_notes(old_file: str) -> tuple[dict[str, Any], str]:
    found = imported(old_file)
    return tomllib.loads(found.text)["pool"]["a"], "\n".join(found.notes.lines())
