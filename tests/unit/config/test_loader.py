from pathlib import Path

import pydantic
import pytest

from meshlb.cluster.options import ClusterOptions
from meshlb.config import DnsSeed, UnixPath, load, parse
from meshlb.config.advice import warnings
from meshlb.config.loader import read_content, read_credentials, read_token, read_users
from meshlb.core.configuration.common_file import FILE_BYTES_MAX
from meshlb.errors import ConfigError
from meshlb.model import Address, PoolName, StickyBy
from tests.memory import allocating_below, sparse_file
from tests.unit.config.samples import FULL_FILE, MINIMAL, SECRET, faults_of


def test_the_contracts_example_becomes_typed_settings() -> None:
    settings = parse(FULL_FILE, directory=Path("/etc/meshlb"))
    assert settings.node.data_dir == Path("/etc/meshlb/state")
    assert settings.node.shutdown_timeout_s == 10.0
    assert settings.cluster is not None
    assert settings.cluster.advertise == Address("10.0.0.1", 7946)
    assert settings.cluster.join == (
        Address("127.0.0.1", 7947),
        DnsSeed("meshlb.internal", 7946),
    )
    assert settings.cluster.secrets == (bytes(range(32)),)
    assert settings.admin.bind == UnixPath(Path("/run/meshlb.sock"))
    (listener,) = settings.listeners
    assert listener.timeouts.tunnel_idle_s == 3_600.0
    assert listener.max_head_bytes == 32_768
    assert listener.trusted_proxies == ("10.0.0.0/8",)
    pool = settings.pools[PoolName("app")]
    assert pool.sticky[0].by is StickyBy.COOKIE
    assert pool.sticky[0].max_age_s == 43_200.0
    assert pool.health.path == "/healthz"
    assert pool.backends[0].address == Address("127.0.0.1", 9001)


def test_an_omitted_option_has_the_documented_default() -> None:
    settings = parse(MINIMAL, directory=Path("/"))
    assert settings.cluster is None
    assert settings.admin.bind == Address("127.0.0.1", 7900)
    pool = settings.pools[PoolName("app")]
    assert pool.sticky == ()
    assert (pool.health.path, pool.health.rise, pool.health.fall) == (None, 2, 3)
    assert settings.listeners[0].timeouts.idle_s == 60.0
    assert settings.node.data_dir is None
    assert settings.node.name
    sticky = parse(MINIMAL + '[[pool.app.sticky]]\nby = "cookie"', directory=Path("/"))
    rule = sticky.pools[PoolName("app")].sticky[0]
    assert (rule.key_name, rule.ttl_s, rule.max_age_s) == ("MESHLB", 1_200.0, None)


def test_strict_mode_reaches_the_cluster() -> None:
    for mode, is_strict in (("available", False), ("strict", True)):
        text = FULL_FILE.replace('mode = "available"', f'mode = "{mode}"')
        settings = parse(text, directory=Path("/nowhere"))
        assert settings.cluster is not None
        assert ClusterOptions.of(settings.cluster).is_strict is is_strict


def test_an_element_of_a_soap_header_is_named_with_its_namespace() -> None:
    name = "{http://ws.apache.org/namespaces/axis2}ServiceGroupId"
    rule = f'[[pool.app.sticky]]\nby = "soap"\nname = "{name}"\n'
    settings = parse(MINIMAL + rule, directory=Path("/"))
    assert settings.pools[PoolName("app")].sticky[0].key_name == name


def test_settings_cannot_be_changed() -> None:
    settings = parse(MINIMAL, directory=Path("/"))
    with pytest.raises(pydantic.ValidationError):
        settings.node.workers = 2  # type: ignore[misc]  # that it is refused is the test
    with pytest.raises(TypeError):
        settings.pools[PoolName("x")] = settings.pools[PoolName("app")]  # type: ignore[index]  # likewise


def test_all_faults_of_a_file_are_reported_at_once() -> None:
    text = FULL_FILE.replace("lb-1", "lb 1").replace("127.0.0.1:9001", "9001")
    text = text.replace('"20m"', '"20"').replace("rise = 2", "rise = 0")
    text = text.replace('pool = "app"', 'pool = "ap"').replace("fall", "fal")
    faults = faults_of(text)
    assert [fault.partition(":")[0] for fault in faults] == [
        'node.name = "lb 1"',
        'listener[0].pool = "ap"',
        'pool.app.backend[0].address = "9001"',
        "pool.app.health.fal",
        "pool.app.health.rise = 0",
        'pool.app.sticky[0].ttl = "20"',
    ]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("nodes = 3", 'nodes: unknown key; did you mean "node"?'),
        (
            "[node]\nzzz = 1",
            "node.zzz: unknown key; expected one of: name, zone, data_dir, ephemeral, "
            "on_unusable_store, flush",
        ),
        ("[listener]\nname = 'web'", "listener = a table: expected a list of tables, [[listener]]"),
        ("pool = 3", "pool = 3: expected tables with a name, [pool.NAME]"),
        ("[pool]\napp = 3", "pool.app = 3: expected a table, [pool.app]"),
        ("[pool.'a b']", 'pool."a b": expected a name of 1 to 63 characters'),
        ("[node]\nworkers = true", "node.workers = true: expected a whole number from 0 to 256"),
        ("[node]\nshutdown_timeout = 10", "node.shutdown_timeout = 10: expected a duration"),
        ("[cluster]", "cluster.bind: required: an IP address and a port"),
        ("[cluster]\njoin = 'x'", 'cluster.join = "x": expected a list, each an IP address'),
        ("[admin]\nbind = 'unix:x'", 'admin.bind = "unix:x": expected an IP address'),
        (
            MINIMAL.replace("bind", 'protocol = "htp"\nbind'),
            'listener[0].protocol = "htp": expected one of "http", "tcp", "udp"',
        ),
    ],
)
def test_a_fault_names_the_place_the_value_and_what_is_allowed(text: str, expected: str) -> None:
    assert any(fault.startswith(expected) for fault in faults_of(text)), faults_of(text)


def test_a_syntax_error_names_its_line() -> None:
    assert faults_of("[node]\nname = ") == ["line 2: not valid TOML: Invalid value at column 8"]
    assert faults_of("a = 1\nb = = 2")[0].startswith("line 2: not valid TOML: ")


def test_a_file_is_read_as_windows_and_editors_save_it(tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    crlf = MINIMAL.replace("\n", "\r\n")
    for content in (crlf.encode("utf-8-sig"), crlf.encode()):
        path.write_bytes(content)
        assert load(path) == parse(MINIMAL, directory=tmp_path)


def test_a_secret_never_appears_in_a_fault() -> None:
    secret = "c2VjcmV0LXNlY3JldC1zZWNyZXQ="
    for text in (
        FULL_FILE.replace(SECRET, secret),
        FULL_FILE.replace(f'["{SECRET}"]', f'"{secret}"'),
        FULL_FILE.replace("secrets =", f'secret = "{secret}"\nsecrets ='),
        FULL_FILE.replace(f'["{SECRET}"]', f'[["{secret}"]]'),
        FULL_FILE.replace("[cluster]", "[[cluster]]").replace(SECRET, secret),
    ):
        faults = faults_of(text)
        assert faults
        assert secret not in "\n".join(faults)


def test_secrets_do_not_show_when_settings_are_printed() -> None:
    settings = parse(FULL_FILE, directory=Path("/nowhere"))
    assert "secrets=" not in repr(settings)
    assert str(bytes(range(32))) not in repr(settings)


def test_secrets_can_come_from_a_file_beside_the_configuration(tmp_path: Path) -> None:
    windows = f"\ufeff# the cluster's\r\n\r\n{SECRET}\r\n"
    (tmp_path / "secrets").write_bytes(windows.encode())
    config = tmp_path / "node.toml"
    config.write_text(FULL_FILE.replace(f'secrets = ["{SECRET}"]', 'secrets_file = "secrets"'))
    settings = load(config)
    assert settings.cluster is not None
    assert settings.cluster.secrets == (bytes(range(32)),)


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (None, "No such file or directory"),
        ("", "has 0 secrets"),
        (f"{SECRET}\nnonsense-nonsense\n", "line 2: expected 32 bytes in base64"),
        ("\n".join([SECRET] * 9), "has 9 secrets"),
    ],
)
def test_a_bad_secrets_file_is_a_fault_without_its_content(
    tmp_path: Path, content: str | None, expected: str
) -> None:
    if content is not None:
        (tmp_path / "secrets").write_text(content)
    text = FULL_FILE.replace(f'secrets = ["{SECRET}"]', 'secrets_file = "secrets"')
    (fault,) = faults_of(text, tmp_path)
    assert fault.startswith("cluster.secrets_file: ")
    assert expected in fault
    assert "nonsense" not in fault


def test_a_token_is_one_word(tmp_path: Path) -> None:
    path = tmp_path / "token"
    path.write_text(" abc \n")
    assert read_token(path) == "abc"
    for content in ("", "two words", "é"):
        path.write_text(content)
        with pytest.raises(ValueError, match="expected one token"):
            read_token(path)


def test_a_file_that_is_no_configuration_is_one_fault(tmp_path: Path) -> None:
    binary = tmp_path / "binary"
    binary.write_bytes(b"name = \xff")
    huge = tmp_path / "huge"
    with huge.open("wb") as file:
        file.truncate(FILE_BYTES_MAX + 1)
    for path, expected in (
        (binary, "not valid UTF-8"),
        (huge, "larger than"),
        (tmp_path, "directory"),
    ):
        with pytest.raises(ConfigError, match=expected) as caught:
            load(path)
        assert len(caught.value.faults) == 1


HASH = "$2y$05$" + "a" * 53

PROXY = """
[[listener]]
name = "proxy"
bind = "127.0.0.1:3128"
protocol = "forward"
allow = ["*.control.example:443", "10.0.0.0/8:8443"]
"""


def test_the_files_of_a_forward_proxy_are_read(tmp_path: Path) -> None:
    (tmp_path / "users").write_text(f"# staff\n\nali:{HASH}\nbaba:{HASH}:a comment\n")
    (tmp_path / "login").write_text("node:pass: word\n")
    assert read_users(tmp_path / "users") == {"ali": HASH.encode(), "baba": HASH.encode()}
    assert read_credentials(tmp_path / "login") == b"node:pass: word"
    more = 'users_file = "users"\nparent = "http://proxy.corp:3128/"\n'
    settings = parse(PROXY + more, directory=tmp_path)
    assert settings.listeners[0].parent == Address("proxy.corp", 3128)
    assert [str(entry) for entry in settings.listeners[0].allow][1] == "10.0.0.0/8:8443"
    assert faults_of(PROXY + 'parent_credentials_file = "login"\n', tmp_path) == [
        "listener[0].parent_credentials_file: requires `parent`"
    ]


def test_the_users_file_tolerates_comments_and_the_first_line_per_user_wins(tmp_path: Path) -> None:
    other = HASH.replace("aaa", "bbb")
    lines = [
        "\ufeff# staff",
        "  # and others",
        " \t",
        f" ali:{HASH}:first line ",
        f"ali:{other}",
        "ali:rqXexS6ZhobKA",  # What an old tool has written counts no more.
        f"Ann Lee:{other}",
        "baba:!",
        f"baba:{HASH}",
        f"eve:*{HASH}",
        "ali2:",
    ]
    for end in ("\n", "\r\n"):
        (tmp_path / "users").write_bytes(end.join(lines).encode())
        users = read_users(tmp_path / "users")
        assert users == {"ali": HASH.encode(), "Ann Lee": other.encode()}
    (tmp_path / "users").write_text("baba:!\n")
    assert read_users(tmp_path / "users") == {}


def test_a_route_has_one_login(tmp_path: Path) -> None:
    (tmp_path / "users").write_text(f"ali:{HASH}\n")
    text = MINIMAL + '[[listener.routes]]\npool = "app"\nusers_file = "users"\n'
    parse(text, directory=tmp_path)
    assert faults_of(text + 'auth = { pool = "app", path = "/v" }\n', tmp_path) == [
        "listener[0].routes[0]: has both `users_file` and `auth`; expected only one of them"
    ]


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("# nobody", ": has no users; to admit nobody, add a line NAME:!"),
        ("ali", ", line 1: expected NAME:HASH, as `htpasswd -B` writes it; plain text"),
        ("\nali:$apr1$x$y", ", line 2: expected NAME:HASH"),
        (f":{HASH}", ", line 1: expected NAME:HASH"),
        (f"a\tb:{HASH}", ", line 1: expected NAME:HASH"),
        (f"ali:{HASH}".replace("$05$", "$15$"), ", line 1: a cost above 14 takes seconds"),
    ],
)
def test_a_bad_users_file_is_a_fault_without_its_content(
    tmp_path: Path, text: str, reason: str
) -> None:
    (tmp_path / "users").write_text(text)
    (fault,) = faults_of(PROXY + 'users_file = "users"\n', tmp_path)
    assert fault.startswith(f"listener[0].users_file: {tmp_path / 'users'}{reason}")
    assert "ali" not in fault


@pytest.mark.parametrize("text", ["", "node", ":", "node:", "node:a\nnode:b\n"])
def test_credentials_are_one_name_and_one_password(tmp_path: Path, text: str) -> None:
    (tmp_path / "login").write_text(text)
    with pytest.raises(ValueError, match="expected one line, NAME:PASSWORD"):
        read_credentials(tmp_path / "login")


def test_a_huge_file_is_refused_without_being_read_whole(tmp_path: Path) -> None:
    path = sparse_file(tmp_path / "node.toml", 4 * FILE_BYTES_MAX)
    with allocating_below(2 * FILE_BYTES_MAX), pytest.raises(ValueError, match="larger than"):
        read_content(path)


@pytest.mark.parametrize(
    ("parent", "rest", "fault"),
    [
        ("", "", "expected either `url` or `pool`"),
        ('url = "http://a:1"', 'parent = "http://b:1"', "not together with `parents`"),
        ('url = "http://a:1", credentials_file = "none"', "", "No such file"),
        ('pool = "p"', "", 'there is no pool "p"'),
        ('pool = "p"', '[pool.p]\nprotocol = "h2"', "parents are asked in HTTP/1.1"),
        ('pool = "p"', '[pool.p]\nsticky = [{ by = "cookie" }]', "keeps a client at a parent"),
    ],
)
def test_a_parent_that_cannot_work_is_refused(parent, rest, fault, tmp_path):
    assert fault in " ".join(faults_of(f"{PROXY}parents = [{{ {parent} }}]\n{rest}\n", tmp_path))


@pytest.mark.parametrize(
    "line",
    [
        'health.step = "AUTH sesame"',
        'health.step = ["AUTH sesame"]',
        'health = "AUTH sesame"',
        'health = "/up?key=sesame"',
        'health.step = [{ send = ["sesame"] }]',
        'health.headers = "Key: sesame"',
        'health.headers = ["Key: sesame"]',
        'tls = "sesame"',
        'backend = ["redis://:sesame@db:1"]',
    ],
)
def test_a_secret_in_the_wrong_shape_is_not_quoted(line: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        parse(f"{MINIMAL}\n[pool.other]\n{line}", directory=tmp_path)
    assert "sesame" not in str(caught.value)


def test_an_absent_file_of_the_webhook_gets_a_warning(tmp_path: Path) -> None:
    text = f'{MINIMAL}\n[webhook]\nurl = "https://a.example/"\nauthorization_file = "absent"'
    assert "authorization_file: cannot find" in str([*warnings(parse(text, directory=tmp_path))])


@pytest.mark.parametrize(
    "text",
    [
        'pool = 5\nlistener = [{ sni = [{ names = ["a.example"], pool = "app" }] }]',
        '[[pool]]\nsticky = [{ by = "cookie", failover = false }]',
    ],
)
def test_pools_of_a_wrong_type_are_a_fault_and_no_crash(tmp_path: Path, text: str) -> None:
    with pytest.raises(ConfigError, match="expected tables with a name"):
        parse(text, directory=tmp_path)
