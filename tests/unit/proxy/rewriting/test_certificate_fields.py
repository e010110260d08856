"""Which fields the routes to a pool keep from clients."""

from pathlib import Path

from meshlb.config.loader import parse
from meshlb.proxy.rewriting.certificate_fields import identity_fields_of, removing_identity_fields

TWO_LISTENERS = """
[[listener]]
name = "told"
bind = "127.0.0.1:1"
pool = "app"
headers.set_request = { X_Client = "{cert_subject}", X-Real-IP = "{client}" }
[[listener]]
name = "plain"
bind = "127.0.0.1:2"
routes = [{ path = "/a", pool = "app" }, { path = "/b", pool = "other" }]
[pool]
app.backend = [{ name = "a", address = "127.0.0.1:3" }]
other.backend = [{ name = "a", address = "127.0.0.1:4" }]
"""


def test_another_listener_removes_the_fields_only_for_the_same_pool() -> None:
    settings = parse(TWO_LISTENERS, directory=Path())
    routes = (
        removing_identity_fields(r, identity_fields_of(settings))
        for r in settings.listeners[1].routes
    )
    assert [route.headers.remove_request for route in routes] == [("x-client",), ()]
