"""Unfinished handshakes and local clients; `tests/peers/admin/test_tls.py` has the real clients."""

import os
import socket
import ssl
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import httpx
import pytest
import trio
from click.testing import CliRunner, Result
from trio.testing import wait_all_tasks_blocked

from meshlb.admin.api import build_app
from meshlb.admin.serve import UNAUTHENTICATED_MAX, serve
from meshlb.cli import own_node
from meshlb.cli.commands import main
from meshlb.config import load
from meshlb.model import Address
from meshlb.net.admin_port.listening import AdminSocket
from meshlb.net.admin_port.tls import AdminTls
from meshlb.net.descriptors import fd_limit_for_unauthenticated
from tests.fakes.certificates import Authority
from tests.fakes.node import FakeNode
from tests.tasks import running_tasks
from tests.unit.cli.setup.first_steps import NODE, made_files


@pytest.fixture(autouse=True)
def _no_own_socket(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep these servers, whose settings have the default address, out of /run/meshlb."""
    monkeypatch.setattr("meshlb.net.admin_port.own_socket.candidate_paths", list)


async def test_stalled_handshakes_hold_few_descriptors_and_keep_nobody_out(tmp_path: Path) -> None:
    made_files(tmp_path)
    (tmp_path / "node.toml").write_text(f'{NODE}admin.tls.issuer_file = "issuer.pem"')
    settings, limit = (
        load(tmp_path / "node.toml"),
        min(UNAUTHENTICATED_MAX, fd_limit_for_unauthenticated()),
    )
    tls, trust = AdminTls.read(settings), ssl.create_default_context(cafile=tmp_path / "ca.pem")
    with closing(AdminSocket(Address("127.0.0.1", 0))) as door, ExitStack() as stalled:
        server = partial(serve, door=door, token=lambda: None, tls=lambda: tls)
        async with running_tasks() as nursery:
            await nursery.start(server, settings.admin, build_app(FakeNode().parts()))
            await wait_all_tasks_blocked()  # The listener has its descriptor by then.
            before = len(os.listdir("/proc/self/fd"))
            for _ in range(limit):
                client = stalled.enter_context(trio.socket.socket(socket.AF_INET))
                await client.connect(door.sock.getsockname())
                await client.send(b"\x16")
            async with httpx.AsyncClient(verify=trust, timeout=60, trust_env=False) as operator:
                assert (await operator.get(f"https://{door.place}/v1/status")).status_code == 200
            held = len(os.listdir("/proc/self/fd")) - before - limit
    assert held <= limit


async def test_a_local_client_needs_the_required_certificate_for_a_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may be a listener, which passes on the requests of anybody."""
    made_files(tmp_path)
    own, file = Authority(tmp_path, "people").sign("own"), tmp_path / "environment"
    table = 'admin.tls = { issuer_file = "issuer.pem", client_ca = "people.pem" }'
    (tmp_path / "node.toml").write_text(NODE + table)
    settings = load(tmp_path / "node.toml")
    tls = AdminTls.read(settings)
    monkeypatch.setattr(own_node, "find_own_node", partial(own_node.find_own_node, str(file)))

    async def run(*command: str) -> Result:
        runner = CliRunner(
            env=dict.fromkeys((*own_node.ADMIN_AND_TOKEN_VARIABLES, own_node.CA_VARIABLE))
        )
        return await trio.to_thread.run_sync(runner.invoke, main, command)

    with closing(AdminSocket(Address("127.0.0.1", 0))) as door:
        server = partial(serve, door=door, token=lambda: None, tls=lambda: tls)
        async with running_tasks() as nursery:
            await nursery.start(server, settings.admin, build_app(FakeNode().parts()))
            file.write_text(f"MESHLB_ADMIN=http://{door.place}")
            assert (await run("members")).exit_code == 0
            assert "requires a client certificate" in (await run("reload")).stderr
            file.write_text(
                f"MESHLB_ADMIN=https://{door.place}\nMESHLB_ADMIN_CA={tmp_path}/ca.pem\n"
                f"MESHLB_ADMIN_CERT={own.cert}\nMESHLB_ADMIN_KEY={own.key}\n"
            )
            assert (await run("reload")).exit_code == 0
            (drill := tmp_path / "drill.toml").write_text(
                f'admin = "https://{door.place}"\n[[traffic]]\nname = "a"\nlistener = "typo"'
            )
            assert "name a listener" in (await run("drill", "file", str(drill))).stderr
