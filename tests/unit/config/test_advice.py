"""Warnings about what is allowed and hardly meant."""

from pathlib import Path

import pytest

from meshlb.config import load, parse
from meshlb.config.advice import exposed_secrets, warnings, weak_udp_health_checks
from tests.fakes.certificates import Authority
from tests.unit.config.samples import COOKIE, MINIMAL, SECRET, UDP, advice

HEADER = '{ by = "header", name = "X-Key" }'
ADDRESS = '{ by = "source-ip" }'


@pytest.mark.parametrize("protocol", ["tcp", "udp"])
def test_a_tcp_or_udp_pool_without_a_source_ip_rule_gets_a_warning(protocol):
    [line] = advice(protocol, HEADER, COOKIE)
    assert line.startswith('listener[0]: pool.app has no rule `by = "source-ip"`')
    assert advice(protocol, COOKIE, ADDRESS) == []
    assert advice(protocol) == []


def test_a_backend_that_is_the_unprotected_admin_api_gets_a_warning(tmp_path):
    (tmp_path / "token").write_text("s3cret")
    text = """
[admin]
bind = "127.0.0.1:9001"
{}
[[listener]]
name = "web"
bind = "127.0.0.1:8080"
pool = "app"
[pool.app]
backend = [{{ name = "s1", address = "127.0.0.1:9001" }}]
"""
    [line] = warnings(parse(text.format(""), directory=tmp_path))
    assert line.startswith('pool.app.backend[0].address = "127.0.0.1:9001": is the admin API')
    assert not list(warnings(parse(text.format('token_file = "token"'), directory=tmp_path)))


def test_an_unreachable_sticky_rule_gets_a_warning():
    [line] = advice("http", ADDRESS, HEADER, COOKIE)
    assert line.startswith("pool.app.sticky[1]: is never used, because sticky[0] matches every")
    assert advice("http", HEADER, ADDRESS) == advice("http", COOKIE, HEADER, ADDRESS) == []


def test_cluster_addresses_of_another_family_get_a_warning():
    text = f"""
[cluster]
name = "shop"
bind = "10.0.0.1:7946"
advertise = "[fd00::1]:7946"
join = ["10.0.0.2:7946", "[fd00::2]:7946", "dns:meshlb.internal:7946"]
secrets = ["{SECRET}"]
"""
    places = [line.partition(" = ")[0] for line in warnings(parse(text, directory=Path()))]
    assert places == ["cluster.advertise", "cluster.join[1]"]


@pytest.mark.parametrize(
    ("bind", "address", "warned"),
    [
        ("127.0.0.1:8080", "127.0.0.1:8080", True),
        ("0.0.0.0:8080", "localhost:8080", True),
        ("[::]:8080", "[::1]:8080", True),
        ("127.0.0.1:8080", "127.0.0.1:8081", False),
        ("0.0.0.0:8080", "10.0.0.7:8080", False),
    ],
)
def test_a_listener_that_is_its_own_backend_gets_a_warning(bind, address, warned):
    text = MINIMAL.replace("127.0.0.1:8080", bind).replace("backend.internal:9001", address)
    lines = list(warnings(parse(text, directory=Path())))
    assert [line.partition(" = ")[0] for line in lines] == ["pool.app.backend[0].address"] * warned


def test_an_open_proxy_gets_a_warning(tmp_path):
    (tmp_path / "users").write_text("ali:$2y$05$" + "a" * 53)

    def told(bind: str, allow: str, more: str = "") -> int:
        text = f'[[listener]]\nname = "p"\nprotocol = "forward"\nbind = "{bind}"\n'
        settings = parse(f'{text}allow = ["{allow}"]\n{more}', directory=tmp_path)
        return len(list(warnings(settings)))

    assert told("0.0.0.0:3128", "*:443") == 1
    assert told("0.0.0.0:3128", "*:443", 'users_file = "users"') == 0
    assert told("0.0.0.0:3128", "*.control.example:*") == 0
    assert told("127.0.0.1:3128", "*:443") == 0


# Files with secrets ------------------------------------------------------------------------

CONFIG = """
[cluster]
name = "shop"
bind = "127.0.0.1:7946"
{secrets}
tls = {{ cert = "lb-1.pem", key = "lb-1.key", ca = "authority.pem" }}
[node]
name = "lb-1"
[admin]
token_file = "token"
[redis]
bind = "127.0.0.1:6379"
password_file = "password"
[[listener]]
name = "web"
bind = "127.0.0.1:8080"
pool = "app"
[listener.tls]
cert = "lb-1.pem"
key = "lb-1.key"
certificates = [{{ cert = "b.pem", key = "b.key" }}]
[pool.app]
tls = {{ cert = "c.pem", key = "c.key" }}
[[pool.app.backend]]
name = "s1"
address = "127.0.0.1:9001"
"""


@pytest.mark.parametrize(
    ("secrets", "holder"),
    [('secrets_file = "secret"', "secret"), (f'secrets = ["{SECRET}"]', "node.toml")],
)
def test_each_file_with_a_secret_that_everybody_may_read_is_named_once(
    tmp_path: Path, secrets: str, holder: str
) -> None:
    authority = Authority(tmp_path)
    for name in ("lb-1", "b", "c"):
        authority.sign(name)
    (tmp_path / "secret").write_text(SECRET)
    (tmp_path / "token").write_text("token")
    (tmp_path / "password").write_text("password")
    config = tmp_path / "node.toml"
    config.write_text(CONFIG.format(secrets=secrets))
    files = [path for path in tmp_path.iterdir() if path.is_file()]

    def named() -> list[str]:
        return [
            Path(line.partition(": ")[0]).name for line in exposed_secrets(load(config), config)
        ]

    for path in files:
        path.chmod(0o644)
    assert named() == ["token", "password", holder, "lb-1.key", "b.key", "c.key"]
    for path in files:
        path.chmod(0o640)
    assert named() == []


@pytest.mark.parametrize(
    ("own", "told"),
    [
        ("", "node.zone: is not set, so new sessions ignore the backends' zones (east, west)"),
        (
            'zone = "esat"',
            'node.zone = "esat": no backend is in this zone; their zones are east, west',
        ),
        ('zone = "east"', None),
    ],
)
def test_a_node_outside_the_zones_of_the_backends_gets_a_warning(own, told):
    text = f"""
[node]
{own}
[[listener]]
name = "web"
bind = "127.0.0.1:8080"
pool = "app"
[pool.app]
backend = [
  {{ name = "s1", address = "127.0.0.1:9001", zone = "west" }},
  {{ name = "s2", address = "127.0.0.1:9002", zone = "east" }},
  {{ name = "s3", address = "127.0.0.1:9003" }},
]
"""
    found = list(warnings(parse(text, directory=Path())))
    assert [line[: len(told or "")] for line in found] == ([told] if told else [])


def test_a_unix_socket_backend_in_the_shared_file_gets_a_warning(tmp_path):
    file, own = tmp_path / "node.toml", tmp_path / "own.toml"
    text = f"""
[node]
name = "lb-1"
own_file = "own.toml"
[cluster]
name = "shop"
bind = "127.0.0.1:7946"
secrets = ["{SECRET}"]
[[listener]]
name = "web"
bind = "127.0.0.1:8080"
pool = "app"
[pool.app]
sticky = [{COOKIE}]
[[pool.app.backend]]
name = "s1"
address = "%s"
"""
    own.write_text("")
    file.write_text(text % "unix:/run/app.sock")
    [line] = warnings(load(file))
    assert line.startswith(
        'pool.app.backend[0].address = "unix:/run/app.sock": is local to this machine'
    )
    file.write_text(text % "10.0.0.1:9001")
    own.write_text('[[pool.app.backend]]\nname = "s1"\naddress = "unix:/run/app.sock"\n')
    settings = load(file)
    assert str(settings.pools["app"].backends[0].address) == "unix:/run/app.sock"
    assert list(warnings(settings)) == []


def test_an_access_log_named_like_another_destination_gets_a_warning():
    text = '[[listener]]\nname = "a"\nbind = "127.0.0.1:80"\nroutes = [{ answer = { text = "" } }]'
    [line] = warnings(parse(text + '\naccess_log = "ring@logs"', directory=Path()))
    assert line.startswith('listener[0].access_log = "ring@logs": this is the name of a file')
    assert list(warnings(parse(text + '\naccess_log = "off"', directory=Path()))) == []


@pytest.mark.parametrize(("more", "count"), [("", 1), (', { by = "cookie" }', 0)])
def test_a_split_needs_a_rule_for_visitors_without_a_login(tmp_path, more: str, count: int) -> None:
    text = '[[listener]]\nname = "web"\nbind = "127.0.0.1:80"\n'
    text += "routes = [{ split = { a = 1, b = 0 } }]\n"
    for name in "ab":
        text += f'[pool.{name}]\nsticky = [{{ by = "app-cookie", name = "ID" }}{more}]\n'
        text += 'backend = [{ name = "s1", address = "127.0.0.1:9" }]\n'
    found = warnings(parse(text, directory=tmp_path))
    assert sum("its assets" in line for line in found) == count


def test_a_world_readable_file_of_the_webhook_gets_a_warning(tmp_path: Path) -> None:
    text = f'{MINIMAL}\n[webhook]\nurl_file = "url"\nauthorization_file = "login"'
    settings = parse(text, directory=tmp_path)
    for count, name in enumerate(("url", "login"), start=1):
        (tmp_path / name).touch()
        (tmp_path / name).chmod(0o644)
        assert len(list(exposed_secrets(settings, tmp_path / "node.toml"))) == count


def test_a_world_readable_users_file_of_a_route_gets_a_warning(tmp_path: Path) -> None:
    (tmp_path / "users").write_text("ali:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=\n")
    text = f'{MINIMAL}\n[[listener]]\nname = "staff"\nbind = "127.0.0.1:8099"\n'
    text += 'routes = [{ pool = "app", users_file = "users" }]'
    settings = parse(text, directory=tmp_path)
    for mode, count in ((0o644, 1), (0o640, 0)):
        (tmp_path / "users").chmod(mode)
        assert len(list(exposed_secrets(settings, tmp_path / "node.toml"))) == count


def test_world_readable_named_tokens_get_a_warning(tmp_path: Path) -> None:
    names = {"token", "deploy"}
    for name in names:
        (tmp_path / name).write_text(name)
        (tmp_path / name).chmod(0o644)
    text = MINIMAL + '\n[admin]\ntoken_file = "token"\n'
    text += 'tokens = [{ name = "deploy", role = "steer", token_file = "deploy" }]\n'
    lines = exposed_secrets(parse(text, directory=tmp_path), tmp_path / "node.toml")
    assert {Path(line.partition(": ")[0]).name for line in lines} == names


@pytest.mark.parametrize(
    ("check", "lines"),
    [('"udp"', 1), ('"tcp"', 0), ('"udp", step = [{ send = "a", expect = "b" }]', 0)],
)
def test_only_a_udp_probe_that_expects_no_reply_gets_a_warning(tmp_path, check, lines):
    text = UDP.replace('{ protocol = "udp" }', f"{{ protocol = {check} }}")
    assert len(list(weak_udp_health_checks(parse(text, directory=tmp_path)))) == lines
