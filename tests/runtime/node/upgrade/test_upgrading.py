"""New programs that cannot take over, and sockets that are inherited."""

import socket
import sys
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest
import trio

from meshlb.config import Settings
from meshlb.config.loader import load
from meshlb.errors import HandOverError, UpgradeError
from meshlb.model import Address
from meshlb.net.fd_passing import FdChannel, FdMessage
from meshlb.node.listening import ListeningSockets
from meshlb.node.upgrade import upgrading
from meshlb.node.upgrade.upgrading import (
    GOODBYE_S_MAX,
    HANDOVER_FD_VARIABLE,
    HANDOVER_SOCKETS_MAX,
    PROTOCOL_VERSION,
    READY_S_MAX,
    START_S_MAX,
    NodeHandoff,
    Successor,
    Upgrader,
    directory_in,
    identity,
)
from meshlb.workers.upgrade.control_channel import VERSION
from tests.descriptors import open_descriptors
from tests.peers.harness.ports import free_port
from tests.tasks import running_tasks

PORT = free_port()
FILE = """
[node]
name = "solo"
data_dir = "state"
[admin]
bind = "unix:admin.sock"
[cluster]
name = "shop"
bind = "127.0.0.1:CLUSTER"
secrets = ["QUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUE="]
[[listener]]
name = "web"
bind = "127.0.0.1:0"
pool = "app"
[[listener]]
name = "dns"
bind = "127.0.0.1:0"
protocol = "udp"
pool = "app"
[pool.app.health]
protocol = "udp"
[[pool.app.backend]]
name = "s1"
address = "127.0.0.1:1"
"""
HELLO = """
import trio
from meshlb.node.upgrade.upgrading import NodeHandoff
from meshlb.net.fd_passing import FdMessage

async def run():
    heritage = NodeHandoff.from_environment()
    await heritage._channel.send({message})
    await trio.sleep_forever()

trio.run(run)
"""


@pytest.fixture(autouse=True)
def _patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy machine may take long to start a program."""
    monkeypatch.setattr(upgrading, "START_S_MAX", 120.0)


def settings(folder: Path, *changes: tuple[str, str]) -> Settings:
    text = FILE.replace("CLUSTER", str(PORT)).replace("unix:", f"unix:{folder}/")
    for old, new in changes:
        assert old in text
        text = text.replace(old, new)
    path = folder / "node.toml"
    path.write_text(text)
    return load(path)


def hello(**payload: object) -> str:
    return HELLO.format(message=f'FdMessage("hello", {payload!r})')


async def refusal(folder: Path, program: str, *changes: tuple[str, str]) -> UpgradeError:
    upgrader = Upgrader([sys.executable, "-c", program])
    with pytest.raises(UpgradeError) as caught:
        await upgrader.start(settings(folder, *changes))
    assert upgrader.successor is None
    return caught.value


@pytest.mark.parametrize(
    ("program", "reason"),
    [
        ("import nothing_of_that_name", "ended with status 1"),
        ("import os; os._exit(0)", "ended with status 0"),
        ("import os, signal; os.kill(os.getpid(), signal.SIGKILL)", "ended with status -9"),
        (hello(conversation=99, version="9", identity={}), "does not know how to take over"),
        (
            hello(conversation=PROTOCOL_VERSION, version="9", earlier=[VERSION], identity={}),
            "a different node",
        ),
        (
            hello(conversation=PROTOCOL_VERSION, version="9", earlier=[VERSION + 1]),
            "remaining connections",
        ),
        (hello(conversation=PROTOCOL_VERSION, version="0.9.1"), "to 0.10.0 first"),
        (HELLO.format(message='FdMessage("ready")'), "does not know how to take over"),
        (HELLO.format(message='FdMessage("faults", ["a", "b"])'), "rejects the configuration"),
    ],
)
async def test_a_program_that_cannot_take_over_is_ended_and_the_reason_is_told(
    tmp_path: Path, program: str, reason: str
) -> None:
    before = open_descriptors()
    error = await refusal(tmp_path, program)
    assert reason in str(error)
    assert error.faults == (("a", "b") if "faults" in program else ())
    assert open_descriptors() <= before


async def test_a_program_that_is_not_there_is_a_reason_too(tmp_path: Path) -> None:
    upgrader = Upgrader([str(tmp_path / "nothing")])
    with pytest.raises(UpgradeError, match="cannot be started"):
        await upgrader.start(settings(tmp_path))
    assert upgrader.failed_at is not None
    assert "cannot be started" in upgrader.failure


async def test_a_heritage_is_claimed_by_who_the_new_process_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert NodeHandoff.from_environment() is None
    channel, there = FdChannel.pair()
    monkeypatch.setenv(HANDOVER_FD_VARIABLE, str(there.detach()))
    heritage = NodeHandoff.from_environment()
    assert heritage is not None
    assert NodeHandoff.from_environment() is None, (
        "it is for this process, and for none that it starts"
    )
    mine = settings(tmp_path)
    payload = {"listeners": [], "cluster": 0, "directory": "/where/it/is", "state": {"moves": []}}
    await channel.send(FdMessage("sockets", payload | {"names": False, "flows": 0}))
    for what in ("earlier", "watched", "redis"):
        await channel.send(FdMessage(what))
    inherited = await heritage.request_sockets(mine)
    assert inherited.what == "sockets"
    assert directory_in(inherited) == Path("/where/it/is")
    assert directory_in(None) is None
    assert (await channel.expect("hello")).payload["identity"] == identity(mine)
    channel.close()
    with pytest.raises(HandOverError):
        await heritage._channel.receive()
    heritage._channel.close()


def as_inherited(listening: ListeningSockets, named: dict[str, socket.socket]) -> FdMessage:
    sockets = [*named.values(), *listening.cluster, listening.admin.sock]
    payload = {"listeners": list(named), "cluster": len(listening.cluster)}
    return FdMessage("sockets", payload, [sock.dup() for sock in sockets])


def listening() -> dict[str, socket.socket]:
    web = socket.create_server(("127.0.0.1", 0))
    dns = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    dns.bind(("127.0.0.1", 0))
    return {"web": web, "dns": dns}


async def test_doors_that_are_bound_as_configured_are_gone_on_with(tmp_path: Path) -> None:
    before = open_descriptors()
    mine, named = settings(tmp_path), listening()
    first = ListeningSockets(mine)
    second = ListeningSockets(mine, as_inherited(first, named))
    assert second.admin.place == first.admin.place
    assert [s.getsockname() for s in second.cluster] == [s.getsockname() for s in first.cluster]
    for name, sock in named.items():
        assert second.listeners[name].getsockname() == sock.getsockname()
    first.hand_over()
    path = tmp_path / "admin.sock"
    assert path.is_socket(), "it is the other's now"
    second.close()
    assert not path.exists()
    for sock in named.values():
        sock.close()
    assert open_descriptors() <= before


async def test_a_socket_that_is_bound_elsewhere_is_closed_and_bound_again(tmp_path: Path) -> None:
    before = open_descriptors()
    first, named = ListeningSockets(settings(tmp_path)), listening()
    changed = settings(
        tmp_path,
        (f'"unix:{tmp_path}/admin.sock"', '"127.0.0.1:0"'),
        (f"127.0.0.1:{PORT}", f"127.0.0.2:{PORT}"),
        ('name = "web"\nbind = "127.0.0.1:0"', 'name = "web"\nbind = "127.0.0.2:0"'),
        ('name = "dns"', 'name = "other"'),
    )
    inherited = as_inherited(first, named)
    second = ListeningSockets(changed, inherited)
    assert isinstance(second.admin.place, Address)
    assert second.listeners == {}
    assert second.cluster[0].getsockname() != first.cluster[0].getsockname()
    second.close()
    first.close()
    for sock in named.values():
        sock.close()
    assert open_descriptors() <= before


async def test_a_program_that_says_nothing_is_given_up(tmp_path: Path, mock_clock) -> None:
    started = tmp_path / "started"

    async def let_time_pass() -> None:
        while True:
            await trio.testing.wait_all_tasks_blocked(0.02)
            if started.exists():
                mock_clock.jump(START_S_MAX)

    async with running_tasks(let_time_pass):
        error = await refusal(tmp_path, f"import time; open({str(started)!r}, 'w'); time.sleep(60)")
    assert "did not start within" in str(error)


@pytest.mark.parametrize("is_ready", [False, True])
async def test_a_successor_that_falls_silent_is_ended(autojump_clock, is_ready: bool) -> None:
    """It also gets no more sockets than the limit, however many it asks for."""
    says = [FdMessage("ready", {"hands": HANDOVER_SOCKETS_MAX + 1})] if is_ready else []
    closed = []

    async def receive() -> FdMessage:
        return says.pop() if says else await trio.sleep_forever()

    async def send_connections(sockets: list[socket.socket], **_: object) -> None:
        closed.extend(sock.close() for sock in sockets)

    program = MagicMock(pid=0, end=AsyncMock())
    successor = Successor(program, MagicMock(send=AsyncMock(), receive=receive))
    serving = MagicMock(
        accepting_processes=1,
        earlier=MagicMock(next_control_sockets=AsyncMock(return_value=[])),
        handover=MagicMock(send_connections=send_connections),
    )
    directory = MagicMock(state_folder=None)
    with trio.fail_after(READY_S_MAX + GOODBYE_S_MAX), pytest.raises(UpgradeError, match="in time"):
        await successor.take_over(
            serving, MagicMock(), directory, [], state=MagicMock(pack=dict), timeout_s=1
        )
    program.end.assert_awaited_once()
    assert len(closed) == (HANDOVER_SOCKETS_MAX if is_ready else 0)
