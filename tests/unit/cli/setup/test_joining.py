"""What a first node begins with, and what the next one makes of its files."""

import re
import socket
import tomllib
from pathlib import Path

import pytest

from meshlb.admin.commands.invitations import InvitationFiles, JoinToken, collect_node_files
from meshlb.cli.client import ClientTls
from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.cli.own_node import read_variables
from meshlb.cli.setup.config_editing import adapt_own_file, with_seeds
from meshlb.cli.setup.joining import OWN_FILE_TEMPLATE, _adapt_member_files, _witness_files
from meshlb.config import load
from meshlb.config.certificates.issuer import new_authority
from meshlb.config.environment_file import update_environment_file
from meshlb.config.own_file import keep_common_seeds
from tests.unit.cli.setup.first_steps import INIT


def test_init_writes_a_valid_configuration_from_its_options(invoke, tmp_path: Path):
    folder = tmp_path / "meshlb"
    words = ("init", "--folder", str(folder), "--listen", "8080", "--health", "/healthz", *INIT)
    done = invoke(*words)
    assert done.exit_code == 0, done.stderr
    assert re.search(r"\n    echo [\w-]+ \| meshlb join -\n", done.stdout)
    settings = load(folder / "node.toml")
    assert [str(each.address) for each in settings.pools["app"].backends] == [
        "10.0.1.1:9001",
        "10.0.1.2:9001",
    ]
    assert settings.listeners[0].bind.port == 8080
    public = {path.name for path in folder.iterdir() if path.stat().st_mode & 0o007}
    assert public == {"ca.pem", "environment", "meshlb.schema.json"}
    before = (folder / "node.toml").read_bytes()
    again = invoke(*words)
    assert again.exit_code == 1
    assert "already exists" in again.stderr
    assert (folder / "node.toml").read_bytes() == before


@pytest.mark.parametrize(
    ("slip", "told"),
    [
        (("--backend", "::1:9001"), '"[::1]:9001"'),
        (("--backend", "http://10.0.1.1:9001"), "expected an IP address or host name"),
        (("--backend", "10.0.1.1"), "and a port"),
        (("--health", "healthz"), "expected a path that begins with `/`"),
        (("--name", "my shop"), "expected 1 to 63 characters"),
        (("--listen", "7900"), 'admin.bind is already bound to "10.0.0.1:7900"'),
        (("--address", "10.0.0.1/24"), "expected an IP address of this machine"),
        (("--address", "127.0.0.1"), "other machines cannot reach this one at that address"),
    ],
)
def test_init_with_a_bad_option_writes_nothing_and_can_be_repeated(
    invoke, tmp_path: Path, slip: tuple[str, str], told: str
):
    words = ("init", "--folder", str(tmp_path), *INIT)
    done = invoke(*words, *slip)
    assert done.exit_code == 2
    assert told in done.stderr
    assert not [*tmp_path.iterdir()]
    assert invoke(*words).exit_code == 0


@pytest.mark.parametrize("options", [(), ("--tls",)])
def test_init_always_encrypts_the_admin_api_and_the_redis_port_on_request(
    invoke, tmp_path: Path, options: tuple[str, ...]
):
    invoke("init", "--folder", str(tmp_path), *INIT, "--redis", *options)
    settings = load(tmp_path / "node.toml")
    assert settings.admin.tls is not None
    assert not settings.admin.tls.allow_plain
    assert settings.redis is not None
    assert (settings.redis.tls is not None) == bool(options)
    found = read_variables(str(tmp_path / "environment"))
    assert found["MESHLB_ADMIN"] == "https://10.0.0.1:7900"
    assert found["MESHLB_ADMIN_CA"] == str(tmp_path / "ca.pem")


@pytest.mark.parametrize("is_first", [False, True], ids=["join", "restore"])
def test_copies_are_private_even_if_the_members_files_are_not(tmp_path: Path, is_first: bool):
    names = ("node.toml", "own.toml", "conf.d/a.toml", "site.key", "ca.pem", "environment")
    files = InvitationFiles("10.0.0.1", "node.toml", dict.fromkeys(names, (0o666, b"")))
    made = _adapt_member_files(files, "10.0.0.2", tmp_path, is_first=is_first)
    assert [made[name][0] for name in names] == [0o660, 0o640, 0o640, 0o640, 0o644, 0o644]


def test_init_keeps_existing_files(invoke, tmp_path: Path):
    secret = invoke("keygen").stdout
    (tmp_path / "secret").write_text(secret)
    (tmp_path / "own.toml").write_text("# by hand\n")
    words = ("init", "--folder", str(tmp_path), *INIT)
    done = invoke(*words)
    assert done.exit_code == 1
    assert "already has own.toml from another node" in done.stderr
    assert sorted(path.name for path in tmp_path.iterdir()) == ["own.toml", "secret"]
    (tmp_path / "own.toml").unlink()
    assert invoke(*words).exit_code == 0
    assert (tmp_path / "secret").read_text() == secret


def test_a_members_own_file_is_adapted_to_the_joining_machine():
    text = """
[node]
data_dir = "/var/lib/meshlb"
name = "lb-1"
[cluster]
bind = "10.0.0.1:7946"
join = ["10.0.0.1:7946", "10.0.0.2:7946"]
[admin]
bind = "10.0.0.1:7900"
[[listener]]
name = "web"
bind = "0.0.0.0:80"
[[listener]]
name = "floating"
bind = "10.0.0.101:80"
[[pool.app.backend]]
name = "s1"
address = "10.0.0.1:9001"
"""
    own = with_seeds(adapt_own_file(text, "10.0.0.1", "10.0.0.3", "lb-3"), ["10.0.0.3:7946"])
    assert own == text.replace('"lb-1"', '"lb-3"').replace(
        'bind = "10.0.0.1:', 'bind = "10.0.0.3:'
    ).replace('"10.0.0.2:7946"]', '"10.0.0.2:7946", "10.0.0.3:7946"]')


def test_a_new_node_gets_live_seeds_and_neither_the_size_nor_the_key_of_a_member(tmp_path: Path):
    own = OWN_FILE_TEMPLATE.format(address="[fd00::2]").replace(
        "\n\n[admin]", "\nsize = 1\n[admin]"
    )
    content = {
        "node.toml": 'node.own_file = "own.toml"\ncluster.tls.key = "member.key"',
        "own.toml": with_seeds(own, ["[fd00::1]:7946"]),
        "member.key": "as release 0.4.1 sends it",
    }
    sent = {name: (0o600, text.encode()) for name, text in content.items()}
    files = InvitationFiles("fd00::2", "node.toml", sent, (("lb-2", "[fd00::2]:7946"),))
    with pytest.raises(NodeRefusedError, match="each machine has its own member"):
        _adapt_member_files(files, "[fd00::3]", tmp_path, is_first=False)
    (tmp_path / "member.key").touch()
    made = _adapt_member_files(files, "[fd00::3]", tmp_path, is_first=False)
    assert {name: made[name][0] for name in made} == {"node.toml": 0o660, "own.toml": 0o640}
    cluster = tomllib.loads(made["own.toml"][1].decode())["cluster"]
    assert cluster == {"bind": "[fd00::3]:7946", "join": ["[fd00::2]:7946"]}


@pytest.mark.parametrize(
    ("comment", "seeds"),
    [
        ("some of the members at the time of joining", 2),
        ("some members of when it joined", 2),
        ("mine", 1),
    ],
)
def test_only_an_operators_own_join_hides_the_common_one(invoke, tmp_path, comment, seeds):
    invoke("init", "--folder", str(tmp_path), *INIT)
    own, line = tmp_path / "own.toml", f'join = ["10.0.0.2:7946"]    # {comment}\n[admin]'
    own.write_text(own.read_text().replace("[admin]", line))
    cluster = load(tmp_path / "node.toml").cluster
    assert cluster is not None
    assert len(cluster.join) == seeds


def test_the_environment_follows_the_admin_api(invoke, tmp_path: Path):
    invoke("init", "--folder", str(tmp_path), *INIT)
    (tmp_path / "environment").write_text("MESHLB_ADMIN=http://10.0.0.1:7900\n")
    own, config = tmp_path / "own.toml", tmp_path / "node.toml"
    own.write_text(own.read_text().replace("7900", "7901"))
    update_environment_file(config, load(config))
    found = read_variables(str(tmp_path / "environment"))
    assert found["MESHLB_ADMIN"] == "https://10.0.0.1:7901"
    assert ClientTls(Path(found["MESHLB_ADMIN_CA"])).context().get_ca_certs()


@pytest.mark.parametrize(
    ("token", "reason"), [("x", "not a join token"), ("lKFhAJCg", "not a join token")]
)
def test_join_says_what_is_wrong_with_a_token(invoke, tmp_path, token, reason):
    done = invoke("join", "--folder", str(tmp_path), token)
    assert done.exit_code == 1
    assert reason in done.stderr


def test_join_refuses_a_token_that_has_expired(invoke, tmp_path):
    from meshlb.admin.commands.invitations import invite

    token = str(invite("a", b"s" * 32, ["http://127.0.0.1:1"], now=0))
    done = invoke("join", "--folder", str(tmp_path), token)
    assert "`meshlb invite` prints a new one" in done.stderr
    assert not list(tmp_path.iterdir())


def test_join_adapts_the_own_file_or_else_the_main_file():
    common = (0o664, '[node]\nown_file = "own.toml"\n'.encode("utf-8-sig"))
    files = InvitationFiles(
        "10.0.0.1", "node.toml", {"node.toml": common, "own.toml": (0o644, b"")}
    )
    assert files.own_file_name(Path("/etc")) == "own.toml"
    for text in (b"", b"[node]\n", b"node = 3", b'node.own_file = "/elsewhere/own.toml"', b"a ="):
        files = InvitationFiles("10.0.0.1", "lb.toml", {"lb.toml": (0o644, text)})
        assert files.own_file_name(Path("/etc")) == "lb.toml"


@pytest.mark.parametrize(
    "secret", ["secret", "./secret", "{folder}/secret", "{folder}/../x/secret"]
)
def test_a_witness_gets_the_secrets_file_however_its_path_is_written(tmp_path: Path, secret: str):
    folder = tmp_path / "x"
    named = secret.format(folder=folder)
    common = f'[cluster]\nname = "shop"\nsecrets_file = "{named}"\n[[listener]]\nname = "web"\n'
    content = {
        "node.toml": f'[node]\nown_file = "own.toml"\n{common}',
        "own.toml": '[cluster]\nbind = "10.0.0.1:7947"\n',
        "secret": "s",
        "site.key": "k",
    }
    files = InvitationFiles(
        "10.0.0.1", "node.toml", {n: (0o640, t.encode()) for n, t in content.items()}
    )
    made = dict(_witness_files(files, "10.0.0.9", folder))
    assert made.keys() == {"node.toml", "secret"}
    cluster = tomllib.loads(made["node.toml"][1].decode())["cluster"]
    assert cluster == {
        "witness": True,
        "bind": "10.0.0.9:7947",
        "name": "shop",
        "secrets_file": named,
        "join": ["10.0.0.1:7947"],
    }


@pytest.mark.parametrize("text", ["[cluster", "[node]\n", '[cluster]\nname = "shop"\n'])
def test_a_witness_refuses_a_faulty_member_file(tmp_path: Path, text: str):
    files = InvitationFiles("10.0.0.1", "node.toml", {"node.toml": (0o640, text.encode())})
    with pytest.raises(NodeRefusedError, match="meshlb check"):
        dict(_witness_files(files, "10.0.0.9", tmp_path))


def test_commands_of_a_new_machine_reach_its_own_node(invoke, tmp_path: Path):
    invoke("init", "--folder", str(tmp_path), *INIT)
    (tmp_path / "company.pem").touch()
    lines = "MESHLB_ADMIN=https://{}:7900\nMESHLB_ADMIN_CA={}/company.pem\n"
    (tmp_path / "environment").write_text(lines.format("lb-1.example", tmp_path))
    files = collect_node_files(tmp_path / "node.toml", "10.0.0.1")
    made = _adapt_member_files(files, "10.0.0.4", tmp_path / "new", is_first=False)
    assert made["environment"][1].decode() == lines.format("10.0.0.4", tmp_path / "new")
    assert "company.pem" in made


def test_dns_answers_with_the_address_of_the_new_machine():
    text = '[dns]\nbind = [\n  "[fd00::1]:53",\n]\naddresses = ["fd00::1"]\n'
    assert adapt_own_file(text, "[fd00::1]", "[fd00::4]", "d") == text.replace("::1", "::4")


@pytest.mark.parametrize(
    "text",
    [
        "[node]\r\n# see [cluster]\r\nname = N\r\n[cluster]\r\nbind = B\r\nsize = 3\r\n",
        "  [ node ]\n  name = N\n  [ cluster ]\n  size = 3\n  bind = B",
        "node = { name = N }\ncluster = { bind = B, size = 3 }\n",
        "node = { name = N }\ncluster = {size=3,bind=B} # ours\n",
        '["node"]\n"name" = N\n["cluster"]\n"bind" = B\n',
        "cluster.bind = B\nnode.name = N\ncluster.size = 3\n[admin]\n",
        "cluster.name = 'a'\nnode.name = N\ncluster.bind = B",
        "[cluster.rebalance]\nrate = 1\n[node]\nname = N\n[cluster]\nbind = B\nsize = 3\n",
        "[cluster]\nbind = B\n[node]\nname = N\n[cluster.rebalance]\nrate = 1\n",
    ],
)
def test_every_spelling_of_toml_is_adapted(tmp_path: Path, text: str):
    text = "# kept\n" + text.replace("N", "'lb-1'").replace("B", "'10.0.0.1:7946'")
    for old, new in (("10.0.0.1", "10.0.0.2"), ("10.0.0.2", "10.0.0.3")):
        files = InvitationFiles(old, "node.toml", {"node.toml": (0o640, text.encode())})
        text = _adapt_member_files(files, new, tmp_path, is_first=False)["node.toml"][1].decode()
    made = tomllib.loads(text)
    keep_common_seeds({"cluster": {"join": ["common"]}}, made, text)
    found = [made["cluster"].get(key) for key in ("bind", "join", "size")]
    assert found == ["10.0.0.3:7946", ["10.0.0.2:7946", "common"], None], text
    assert made["node"]["name"] == socket.gethostname()
    assert text.startswith("# kept\n")


@pytest.mark.parametrize("table", ["cluster", "admin"])
def test_a_shared_redis_key_travels_unless_it_is_also_the_members_own(tmp_path: Path, table: str):
    config, new = tmp_path / "node.toml", tmp_path / "new"
    config.write_text(f'redis.tls.key = "redis.key"\n{table}.tls.key = "own.key"')
    new.mkdir()
    for path in (tmp_path / "redis.key", tmp_path / "own.key", new / "own.key"):
        path.write_bytes(new_authority().key)
    files = collect_node_files(config, "10.0.0.1")
    assert {*files.content} == {"node.toml", "redis.key"}
    assert "redis.key" in _adapt_member_files(files, "10.0.0.2", new, is_first=False)
    (new / "redis.key").write_text("this machine has its own")
    assert "redis.key" not in _adapt_member_files(files, "10.0.0.2", new, is_first=False)
    (tmp_path / "redis.key").write_text((tmp_path / "own.key").read_text(), newline="\r\n")
    assert {*collect_node_files(config, "10.0.0.1").content} == {"node.toml"}
    both = new_authority().key.decode() + (tmp_path / "own.key").read_text()
    for encoding in ("ascii", "utf-8-sig"):
        (tmp_path / "redis.key").write_text(both, encoding)
        assert {*collect_node_files(config, "10.0.0.1").content} == {"node.toml"}


def test_a_first_node_with_an_ipv6_address_serves_clients_there(invoke, tmp_path: Path):
    done = invoke("init", "--folder", str(tmp_path), *INIT, "--address", "fd00::1")
    assert "IN AAAA fd00::1" in done.stderr
    binds = {str(listener.bind) for listener in load(tmp_path / "node.toml").listeners}
    assert binds == {"0.0.0.0:80", "[::]:80"}


def test_a_token_names_the_member_even_if_its_admin_api_binds_a_wildcard(invoke, tmp_path: Path):
    invoke("init", "--folder", str(tmp_path), *INIT)
    own = tmp_path / "own.toml"
    own.write_text(own.read_text().replace("10.0.0.1:7900", "0.0.0.0:7900"))
    token = invoke("invite", "--folder", str(tmp_path)).stdout.strip()
    assert [*JoinToken.parse(token).members] == ["http://10.0.0.1:7900"]


def test_check_accepts_an_access_log_in_the_data_dir_before_the_first_start(invoke, tmp_path: Path):
    invoke("init", "--folder", str(tmp_path), *INIT)
    config = tmp_path / "node.toml"
    with_log = 'pool = "app"\naccess_log = "data/access.log"'
    config.write_text(config.read_text().replace('pool = "app"', with_log))
    assert invoke("check", str(config)).exit_code == 0
