"""Logins in front of a route beside those of nginx: one service, one file of users, one backend."""

import asyncio
import json
import subprocess
import urllib.request
from collections.abc import Mapping
from http.cookiejar import CookieJar
from pathlib import Path
from typing import Any

import bcrypt
import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import InvalidStatus

from tests.fakes.passwords import HASH_BY_TOOL, PASSWORD
from tests.peers.conftest import StartMesh
from tests.peers.harness import backends
from tests.peers.harness.backends import python_backend, require
from tests.peers.harness.http import Response, fetch
from tests.peers.harness.ports import free_port
from tests.peers.harness.recipes import Tables, code, put

NGINX = """
server {{
    listen 127.0.0.1:{port};
    proxy_http_version 1.1;
    proxy_set_header Host $http_host;
    location / {{
        auth_request /auth;
        auth_request_set $user $upstream_http_x_auth_request_user;
        auth_request_set $question $upstream_http_x_question;
        auth_request_set $cookie $upstream_http_set_cookie;
        add_header Set-Cookie $cookie;
        proxy_set_header X-Auth-Request-User $user;
        proxy_set_header X-Question $question;
        error_page 401 = @start;
        proxy_pass http://127.0.0.1:{app};
    }}
    location /chat {{
        auth_request /auth;
        proxy_set_header Upgrade $http_upgrade;
        proxy_set_header Connection $http_connection;
        proxy_pass http://127.0.0.1:{chat};
    }}
    location = /auth {{
        internal;
        proxy_pass http://127.0.0.1:{login}/oauth2/auth;
        proxy_pass_request_body off;
        proxy_set_header Host $http_host;
        proxy_set_header Content-Length "";
        proxy_set_header X-Forwarded-For $remote_addr;
        proxy_set_header X-Forwarded-Host $http_host;
        proxy_set_header X-Forwarded-Method $request_method;
        proxy_set_header X-Forwarded-Proto $scheme;
        proxy_set_header X-Forwarded-Uri $request_uri;
        proxy_set_header X-Original-Method $request_method;
        proxy_set_header X-Original-URI $request_uri;
        proxy_set_header X-Original-URL $scheme://$http_host$request_uri;
    }}
    location @start {{ return 302 /oauth2/start?rd=$request_uri; }}
    location /oauth2/ {{ proxy_pass http://127.0.0.1:{login}; }}
    location /metrics {{
        auth_basic "login";
        auth_basic_user_file {users};
        proxy_set_header X-User $remote_user;
        proxy_pass http://127.0.0.1:{app};
    }}
}}
"""
CHAT = """[[listener.routes]]
path = "/chat"
pool = "chat"
auth = {{ pool = "login", path = "/oauth2/auth" }}

[pool.chat]
backend = [{{ name = "chat", address = "127.0.0.1:{chat}" }}]

[pool.app]
"""


class Doors:
    """nginx and a node before the same backends; `ports` are those of both."""

    def __init__(self, start_mesh: StartMesh, folder: Path) -> None:
        require("nginx")
        self.users = folder / "users"
        hashes = {
            **HASH_BY_TOOL,
            "htpasswd -B": bcrypt.hashpw(PASSWORD, bcrypt.gensalt(4)).decode(),
        }
        self.names = [f"user{number}" for number in range(len(hashes))]
        lines = [f"{name}:{each}\n" for name, each in zip(self.names, hashes.values(), strict=True)]
        self.users.write_text("".join(lines))
        self.users.chmod(0o644)
        self.app = python_backend("plain", "app", folder)
        self.chat = python_backend("mirror", "chat", folder)
        self.login = python_backend("login", "login", folder)
        port = free_port()
        places = {each.name: each.port for each in (self.app, self.chat, self.login)}
        text = NGINX.format(port=port, users=self.users, **places)
        old = backends.nginx_with(text, "nginx", folder, port)
        backends.start([self.app, self.chat, self.login, old])
        changes: dict[str, object] = {
            "10.0.1.1:9001": f"127.0.0.1:{self.app.port}",
            "10.0.2.1:4180": f"127.0.0.1:{self.login.port}",
            "/etc/meshlb/users": self.users,
            '["X-Auth-Request-User"]': '["X-Auth-Request-User", "X-Question"]',
            "[pool.app]\n": CHAT.format(chat=self.chat.port),
        }
        tables = Tables(put(code("A login in front", "toml"), changes))
        mesh = start_mesh(tables=tables.tables, size=1)
        self.ports = [old.port, *tables.ports(mesh, 80)]

    def answers(self, target: str, fields: Mapping[str, str] | None = None) -> list[Response]:
        """Those of nginx and of the node."""
        return [asyncio.run(fetch(port, target, fields)) for port in self.ports]


@pytest.fixture
def doors(start_mesh: StartMesh, tmp_path: Path) -> Doors:
    return Doors(start_mesh, tmp_path)


def test_clients_get_in_by_a_login_service_and_by_a_password_as_with_nginx(doors: Doors) -> None:
    """One node for many questions: starting it takes longer than all of them."""
    check_what_is_told(doors)
    check_a_browser(doors)
    asyncio.run(check_websockets(doors))
    check_passwords(doors)
    doors.login.kill()
    old, new = doors.answers("/", {"Cookie": "login=ali"})
    assert (old.status, new.status) == (500, 503)


def check_what_is_told(doors: Doors) -> None:
    forged = {"X-Auth-Request-User": "root", "X-Original-URL": "http://x/", "X-Forwarded-Uri": "/x"}
    before, now = doors.answers("/request?a=/b%20c", {"Cookie": "a=b; login=ali", **forged})
    (old, asked), (new, asks) = heard(before), heard(now)
    assert old["x-auth-request-user"] == new["x-auth-request-user"] == "ali"
    assert before.field("set-cookie") == now.field("set-cookie") == "login=ali; Path=/; HttpOnly"
    ports = [str(port) for port in doors.ports]
    for name, value in asked.items():
        if name not in ("connection", "x-auth-request-user"):
            assert asks.get(name) == value.replace(*ports), name
    before, now = doors.answers("/", {"Cookie": "login=eve"})
    assert before.status == now.status == 403


def heard(response: Response) -> tuple[dict[str, str], dict[str, str]]:
    """What the backend has got, and what the login service was asked before."""
    assert response.status == 200
    told = {name.lower(): value for name, value in json.loads(response.body)["fields"]}
    return told, json.loads(told["x-question"])


def check_a_browser(doors: Doors) -> None:
    for port in doors.ports:
        jar = CookieJar()
        browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor(jar))
        with browser.open(f"http://127.0.0.1:{port}/request?a=b", timeout=60) as page:
            about: dict[str, Any] = json.load(page)
        assert about["target"] == "/request?a=b"
        assert {cookie.name: cookie.value for cookie in jar} == {"login": "ali"}


async def check_websockets(doors: Doors) -> None:
    for port in doors.ports:
        url = f"ws://127.0.0.1:{port}/chat"
        with pytest.raises(InvalidStatus) as refused:
            await connect(url, proxy=None)
        assert refused.value.response.status_code == 401
        async with connect(url, proxy=None, additional_headers={"Cookie": "login=ali"}):
            pass


def check_passwords(doors: Doors) -> None:
    for name in (*doors.names, "nobody"):
        for password in (PASSWORD.decode(), "wrong"):
            old, new = [curl(port, f"{name}:{password}") for port in doors.ports]
            assert old == new
            assert new.startswith("200") == (name != "nobody" and password != "wrong")


def curl(port: int, credentials: str) -> str:
    """The status of the answer."""
    require("curl")
    url = f"http://127.0.0.1:{port}/metrics"
    ran = subprocess.run(
        ["curl", "-s", "-u", credentials, "-w", "%{http_code}", "-o", "/dev/null", url],
        capture_output=True,
        check=True,
    )
    return ran.stdout.decode()
