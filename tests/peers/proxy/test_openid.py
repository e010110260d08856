"""A login by OpenID Connect: a real relying party decides on requests, before a provider."""

import asyncio
import json
import urllib.request
from http.cookiejar import CookieJar
from pathlib import Path

import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import InvalidStatus

from tests.peers.backends.openid import SECRET, USER
from tests.peers.conftest import StartMesh
from tests.peers.harness import backends
from tests.peers.harness.apache import apache
from tests.peers.harness.backends import python_backend
from tests.peers.harness.recipes import Tables

MODULES = ("authn_core", "authz_user", "headers", "rewrite", "auth_openidc")
APACHE = """
OIDCProviderMetadataURL http://127.0.0.1:{provider}/metadata
OIDCClientID shop
OIDCClientSecret {secret}
OIDCCryptoPassphrase any
OIDCScope openid
OIDCRemoteUserClaim sub
OIDCRedirectURI /oauth2/callback
OIDCXForwardedHeaders X-Forwarded-Host X-Forwarded-Proto
<Location /oauth2>
    AuthType openid-connect
    Require valid-user
</Location>
<Location /oauth2/auth>
    OIDCUnAuthAction 401
    Header always set X-Auth-Request-User "expr=%{{REMOTE_USER}}"
</Location>
RewriteMap plain int:unescape
<Location /oauth2/start>
    RewriteEngine On
    RewriteCond %{{QUERY_STRING}} ^rd=(%2F[^&]*)
    RewriteRule .* ${{plain:%1}} [R=302,NE,QSD,UnsafeAllow3F]
</Location>
"""
ROUTES = """
[[listener]]
name = "web"
bind = "0.0.0.0:80"

[[listener.routes]]
pool = "app"

[listener.routes.auth]
pool = "login"
path = "/oauth2/auth"
fields = ["X-Auth-Request-User"]
sign_in = "/oauth2/start?rd={{path}}"

[[listener.routes]]
path = "/chat"
pool = "chat"
auth = {{ pool = "login", path = "/oauth2/auth" }}

[[listener.routes]]
path = "/oauth2"
pool = "login"

[pool.app]
backend = [{{ name = "app", address = "127.0.0.1:{app}" }}]

[pool.chat]
backend = [{{ name = "chat", address = "127.0.0.1:{chat}" }}]

[pool.login]
backend = [{{ name = "login", address = "127.0.0.1:{login}" }}]
"""


def test_a_browser_is_logged_in_by_openid_connect_and_gets_what_it_has_asked_for(
    start_mesh: StartMesh, shared: Path, tmp_path: Path
) -> None:
    provider = python_backend("openid", "provider", tmp_path)
    login = apache(shared, MODULES, APACHE.format(provider=provider.port, secret=SECRET))
    for name in ("auth", "start"):
        (shared / "files/oauth2").mkdir(exist_ok=True)
        (shared / "files/oauth2" / name).write_text("")
    app, chat = (python_backend(*each, tmp_path) for each in (("plain", "app"), ("mirror", "chat")))
    backends.start([provider, login, app, chat])
    tables = Tables(ROUTES.format(app=app.port, chat=chat.port, login=login.port))
    mesh = start_mesh(tables=tables.tables, size=1)
    (port,) = tables.ports(mesh, 80)
    jar = CookieJar()
    browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor(jar))
    browser.addheaders = [("Accept", "text/html")]
    with browser.open(f"http://127.0.0.1:{port}/request?a=b%20c&d", timeout=60) as page:
        about = json.load(page)
    assert about["target"] == "/request?a=b%20c&d"
    assert ["X-Auth-Request-User", USER] in about["fields"]
    cookies = "; ".join(f"{cookie.name}={cookie.value}" for cookie in jar)
    asyncio.run(check_a_websocket(f"ws://127.0.0.1:{port}/chat", cookies))


async def check_a_websocket(url: str, cookies: str) -> None:
    with pytest.raises(InvalidStatus) as refused:
        await connect(url, proxy=None)
    assert refused.value.response.status_code == 401
    async with connect(url, proxy=None, additional_headers={"Cookie": cookies}):
        pass
