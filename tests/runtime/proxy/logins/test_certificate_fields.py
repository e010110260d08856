"""A login service learns about a client's certificate from the node, and never from the client."""

import pytest

from tests.runtime.proxy.listeners.client_certificates import Pki, connect, request
from tests.runtime.proxy.rig import scripted
from tests.runtime.proxy.tls import NAME
from tests.runtime.proxy.wire import Origin

ROUTES = """
[[listener.routes]]
path = "/told"
pool = "app"
auth = {{ pool = "login", path = "/check" }}
headers = {{ set_request = {{ X-Subject = "{{cert_subject}}" }}, remove_request = ["Cookie"] }}

[[listener.routes]]
path = "/sibling"
pool = "app"
auth = {{ pool = "login", path = "/check" }}

[[listener.routes]]
path = "/pages"
pool = "login"

[pool.login]
backend = [{{ name = "l1", address = "127.0.0.1:{port}" }}]
health = {{ interval = "10m", timeout = "1m" }}
"""
UPGRADE = ("Connection: upgrade", "Upgrade: websocket")


@pytest.mark.parametrize(
    ("path", "has_certificate", "more", "subject"),
    [
        ("/told", True, (), [b"CN=ann"]),
        ("/told", False, (), []),
        ("/told", True, UPGRADE, [b"CN=ann"]),
        ("/sibling", True, (), []),
        ("/pages", True, (), []),
    ],
)
async def test_a_forged_subject_reaches_the_service_by_no_route(
    tmp_path, path, has_certificate, more, subject
):
    pki, service = Pki(tmp_path), Origin()
    forged = "X-Subject: forged", "X_Subject: forged", "Cookie: session=1"
    try:
        listener = pki.optional + ROUTES.format(port=service.port)
        async with scripted(tmp_path, listener=listener) as rig:
            rig.origins["l1"] = service
            client = await connect(rig, pki.showing(pki.ann if has_certificate else None))
            await client.say(request(path, NAME, *forged, *more))
            asked = await (await rig.accept("l1")).message()
            assert b"forged" not in asked.raw
            assert asked.all("x-subject") == subject
            assert asked["cookie"] == b"session=1", "which only the application is not to get"
    finally:
        service.close()
