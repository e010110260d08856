"""Configuration files that tests start from, and the errors and advice that a file gets."""

import base64
from pathlib import Path
from typing import Any

import pytest

from meshlb.config import parse
from meshlb.config.advice import warnings
from meshlb.errors import ConfigError
from tests.fakes.certificates import Files

SECRET = base64.b64encode(bytes(range(32))).decode()

FULL_FILE = f"""
[node]
name = "lb-1"
data_dir = "state"
workers = 0
shutdown_timeout = "10s"

[cluster]
name = "shop"
bind = "127.0.0.1:7946"
advertise = "10.0.0.1:7946"
join = ["127.0.0.1:7947", "dns:meshlb.internal:7946"]
secrets = ["{SECRET}"]
mode = "available"
profile = "lan"

[admin]
bind = "unix:/run/meshlb.sock"

[[listener]]
name = "web"
bind = "127.0.0.1:8080"
protocol = "http"
pool = "app"
trusted_proxies = ["10.0.0.0/8"]
timeouts = {{ head = "10s", idle = "60s", tunnel_idle = "1h" }}
max_head = "32KiB"

[pool.app]
balance = "round-robin"
connect_timeout = "5s"
response_timeout = "60s"

[[pool.app.sticky]]
by = "cookie"
name = "MESHLB"
ttl = "20m"
max_age = "12h"

[pool.app.health]
path = "/healthz"
interval = "2s"
timeout = "1s"
rise = 2
fall = 3

[[pool.app.backend]]
name = "s1"
address = "127.0.0.1:9001"
weight = 1
"""

MINIMAL = """
[[listener]]
name = "web"
bind = "127.0.0.1:8080"
pool = "app"
[[pool.app.backend]]
name = "s1"
address = "backend.internal:9001"
"""
COOKIE = '{ by = "cookie" }'

UDP = MINIMAL.replace("bind", 'protocol = "udp"\nbind').replace(
    "[[pool.app.backend]]", '[pool.app]\nhealth = { protocol = "udp" }\n[[pool.app.backend]]'
)
FORWARD = MINIMAL.replace(
    'pool = "app"', 'protocol = "forward"\nallow = ["*.control.example:443"]', 1
)

DNS = """
[dns]
bind = ["203.0.113.1:53"]
names = ["www.shop.example"]
nameservers = ["lb-1.shop.example"]
"""
MAIN_FILE = f'include = ["conf.d/*.toml"]\n{MINIMAL}'

NO_CREDENTIALS = """
[[listener]]
name = "web"
bind = "127.0.0.1:0"
pool = "app"
[pool.app]
backend = [{ name = "s1", address = "127.0.0.1:9001" }]
"""
WITH_CREDENTIALS = f"""{NO_CREDENTIALS}
[admin]
token_file = "token"
[redis]
bind = "127.0.0.1:6379"
password_file = "password"
"""

MINIMAL_WITHOUT_DNS = MINIMAL.replace("backend.internal", "127.0.0.1")


def faults_of(text: str, directory: Path = Path("/nowhere")) -> list[str]:
    with pytest.raises(ConfigError) as caught:
        parse(text, directory=directory)
    return caught.value.faults


def tls_cluster_file(files: Files, ca: Path, /, **options: Any) -> str:
    shown = {"cert": files.cert.name, "key": files.key.name, "ca": ca.name}
    table = ", ".join(f'{name} = "{value}"' for name, value in {**shown, **options}.items())
    return f"""
[node]
name = "lb-1"
[cluster]
name = "shop"
bind = "127.0.0.1:7946"
secrets = ["{SECRET}"]
tls = {{ {table} }}
""".replace('"false"', "false")


def advice(protocol: str, *rules: str) -> list[str]:
    text = f"""
[[listener]]
name = "web"
bind = "127.0.0.1:8080"
protocol = "{protocol}"
pool = "app"
[pool.app]
sticky = [{", ".join(rules)}]
health = {{ path = "/" }}
[[pool.app.backend]]
name = "s1"
address = "127.0.0.1:9001"
"""
    return list(warnings(parse(text, directory=Path())))


def team_file(name: str, port: int = 9002) -> str:
    """Return a file for `MAIN_FILE` to include, with one team's route and pool."""
    return f"""[[listener]]
name = "web"
[[listener.routes]]
path = "/{name}"
pool = "{name}"
[pool.{name}]
backend = [{{ name = "{name}1", address = "127.0.0.1:{port}" }}]
"""


def write_files(folder: Path, main: str = MAIN_FILE, **teams: str) -> Path:
    (folder / "conf.d").mkdir(parents=True, exist_ok=True)
    for name, text in teams.items():
        (folder / "conf.d" / f"{name}.toml").write_text(text)
    (folder / "node.toml").write_text(main)
    return folder / "node.toml"


ONCE_TOLERATED = (
    "abort_on_close = true",
    "compress = true",
    "first_route_wins = true",
    "headers = {}",
    "http2 = true",
    "ingress = false",
    'max_head = "8KiB"',
    "proxy_protocol = false",
    "routes = []",
    "sni = []",
    'trusted_proxies = ["10.0.0.0/8"]',
)
"""Lines that 0.10.0 accepts in a UDP listener, although they have no effect there."""
