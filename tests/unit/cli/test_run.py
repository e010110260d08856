import base64
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
import structlog

from tests.peers.harness.ports import free_port
from tests.unit.cli.conftest import Invoke
from tests.unit.config.samples import MINIMAL

CONFIG = """
[admin]
bind = "{admin}"

[[listener]]
name = "web"
bind = "{listener}"
pool = "app"

[[pool.app.backend]]
name = "s1"
address = "127.0.0.1:9"
"""


PORTS = ("cluster", "redis", "dns")
CLUSTER = f"""
[cluster]
name = "shop"
bind = "{{cluster}}"
secrets = ["{base64.b64encode(bytes(32)).decode()}"]

[redis]
bind = "{{redis}}"
sessions = true

[dns]
bind = ["{{dns}}"]
names = ["www.shop.test"]
nameservers = ["lb-1.shop.test"]
"""


@pytest.fixture(autouse=True)
def _logs_as_before() -> Iterator[None]:
    """`run` sends the logs of the whole process to this test's stderr; take that back."""
    yield
    structlog.reset_defaults()


@pytest.mark.parametrize(
    ("taken_by", "members"),
    [("admin", ""), ("listener", ""), *((part, CLUSTER) for part in ("admin", "listener", *PORTS))],
)
def test_a_port_in_use_is_exit_1_and_one_line(
    invoke: Invoke, tmp_path: Path, taken_by: str, members: str
) -> None:
    binds = {part: f"127.0.0.1:{free_port()}" for part in ("admin", "listener", *PORTS)}
    with socket.create_server(("127.0.0.1", 0)) as taken:
        binds[taken_by] = f"127.0.0.1:{taken.getsockname()[1]}"
        config = tmp_path / "node.toml"
        config.write_text((CONFIG + members).format(**binds))
        result = invoke("run", str(config))
    assert result.exit_code == 1
    (error,) = (line for line in result.stderr.splitlines() if line.startswith("meshlb: "))
    assert binds[taken_by] in error
    assert error.endswith("in use")
    assert "Traceback" not in result.stderr


def test_a_start_says_that_everybody_may_read_a_secret(invoke: Invoke, tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.write_text("token")
    token.chmod(0o644)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        config = tmp_path / "node.toml"
        text = CONFIG.format(admin=address, listener="127.0.0.1:0")
        config.write_text(text.replace("[admin]", '[admin]\ntoken_file = "token"'))
        result = invoke("run", str(config))
    assert f"{token}: holds a secret, but is world-readable" in result.stderr


# `meshlb check` ----------------------------------------------------------------------------


@pytest.fixture
def config(tmp_path: Path) -> Path:
    path = tmp_path / "node.toml"
    path.write_text(MINIMAL)
    return path


def test_check_warns_if_redis_data_would_get_no_state_folder(
    invoke: Invoke, config: Path, state_home: Path
) -> None:
    config.write_text(f'{MINIMAL}\n[redis]\nbind = "127.0.0.1:6379"\n')
    assert "state folder" not in invoke("check", str(config)).stderr
    assert not state_home.exists()
    state_home.touch()
    result = invoke("check", str(config))
    assert (result.exit_code, "cannot create a state folder" in result.stderr) == (0, True)


def test_a_good_file_is_exit_0(invoke: Invoke, config: Path) -> None:
    result = invoke("check", str(config))
    assert (result.exit_code, result.stderr) == (0, "")


@pytest.mark.parametrize("command", ["check", "run"])
def test_every_fault_is_a_line_and_exit_2(invoke: Invoke, config: Path, command: str) -> None:
    config.write_text(MINIMAL.replace("8080", "808080").replace('pool = "app"', 'pool = "ap"'))
    result = invoke(command, str(config))
    assert result.exit_code == 2
    assert result.stdout == ""
    faults = result.stderr.splitlines()
    assert len(faults) == 2
    assert 'listener[0].bind = "127.0.0.1:808080": expected an IP address' in faults[0]
    assert 'listener[0].pool = "ap"' in faults[1]
    assert 'did you mean "app"?' in faults[1]


@pytest.mark.parametrize(
    "lines",
    [
        'access_log = "missing/access.log"',
        'access_log = "."',
        '[node]\nbuffers.directory = "missing"',
    ],
)
def test_a_path_that_stops_a_start_is_reported_with_its_line_among_other_faults(
    invoke: Invoke, config: Path, lines: str
) -> None:
    text = f'[[listener]]\nname = "web"\nbind = "127.0.0.1:80"\npool = "none"\n{lines}'
    config.write_text(text)
    of_pool, of_path = invoke("check", str(config)).stderr.splitlines()
    assert "line 4: " in of_pool
    assert f"line {len(text.splitlines())}: " in of_path


def test_an_access_log_without_a_directory_is_a_fault_and_none_is_made(
    invoke: Invoke, config: Path
) -> None:
    config.write_text(MINIMAL.replace("pool", 'access_log = "logs/access.log"\npool', 1))
    result = invoke("check", str(config))
    assert result.exit_code == 2
    assert "listener[0].access_log" in result.stderr
    logs = config.parent / "logs"
    logs.mkdir()
    assert invoke("check", str(config)).exit_code == 0
    assert not list(logs.iterdir())


def test_a_missing_file_is_exit_2(invoke: Invoke, tmp_path: Path) -> None:
    result = invoke("check", str(tmp_path / "none.toml"))
    assert result.exit_code == 2
    assert result.stderr == f"meshlb: {tmp_path}/none.toml: No such file or directory\n"


def test_check_opens_no_port(invoke: Invoke, config: Path, admin: str) -> None:
    bind = admin.removeprefix("http://")
    config.write_text(f'{MINIMAL}\n[admin]\nbind = "{bind}"\n')
    assert invoke("check", str(config)).exit_code == 0


def test_a_secret_that_everybody_may_read_is_a_warning(invoke: Invoke, config: Path) -> None:
    secret = base64.b64encode(bytes(32)).decode()
    config.write_text(
        f'{MINIMAL}[cluster]\nname = "shop"\nbind = "127.0.0.1:7946"\nsecrets = ["{secret}"]\n'
    )
    for mode, warnings in ((0o644, 1), (0o600, 0)):
        config.chmod(mode)
        result = invoke("check", str(config))
        assert result.exit_code == 0
        assert result.stderr.count(f"meshlb: warning: {config}: holds a secret") == warnings
        assert secret not in result.output


def test_check_names_an_address_that_no_interface_can_have(invoke: Invoke, config: Path) -> None:
    secret = base64.b64encode(bytes(32)).decode()
    config.write_text(
        f'[cluster]\nname = "c"\nbind = "127.0.0.1:7946"\nsecrets = ["{secret}"]\n'
        'addresses = ["203.0.113.77/32"]\n'
    )
    result = invoke("check", str(config))
    assert result.exit_code == 0
    assert 'cluster.addresses: "203.0.113.77/32": no interface of this machine' in result.stderr
