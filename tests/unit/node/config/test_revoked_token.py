"""A tool restores a revoked admin token, and deletes its history, while the node runs."""

from pathlib import Path
from unittest.mock import MagicMock

import msgpack
import pytest

from meshlb.admin.commands.invitations import collect_node_files, inviting_secret
from meshlb.admin.commands.inviting import Inviter
from meshlb.config import load
from meshlb.config.credential_files import known_revoked
from meshlb.config.schema import RouteSettings
from meshlb.lifecycle.phases import Phases
from meshlb.lifecycle.wiring import Node
from meshlb.node.credentials import NodeSecrets
from meshlb.node.upgrade.handoff import NodeState
from meshlb.proxy.actions.status_page import with_status_pages
from meshlb.store.directory import StoreDirectory
from meshlb.store.disk_queue import DiskQueue
from tests.unit.node.config.credential_files import node_in, replace_all


@pytest.fixture
def node(tmp_path: Path) -> MagicMock:
    replace_all(config := node_in(tmp_path))
    node = MagicMock()
    node.reloader.credentials, node.reloader.succeeded = NodeSecrets.read(load(config)), 0
    config.with_name("token").write_text("first\r\n")
    config.with_name("token.replaced").unlink()
    node.settings, node.parts.config.path = load(config), config
    node.parts.directory = StoreDirectory(tmp_path)
    return node


def test_invitations_that_were_made_with_the_token_stay_invalid(node: MagicMock) -> None:
    revoked = node.reloader.credentials.revoked
    with pytest.raises(ValueError, match="revoked"):
        inviting_secret(b"secret", node.settings, revoked)
    node.settings.admin.token_file.write_text("new")
    assert inviting_secret(b"secret", node.settings, revoked) != b"secret"


async def test_the_next_process_refuses_the_token(node: MagicMock) -> None:
    sent = msgpack.packb(Phases(node)._collect_state().pack(), default=lambda mock: None)
    node.parts.state = NodeState.of(MagicMock(payload=msgpack.unpackb(sent)))
    assert Node._new_reloader(node).credentials.admin_token not in (None, "first")


def test_a_status_page_is_locked_out_with_the_token(node: MagicMock) -> None:
    secrets = NodeSecrets.read(node.settings, node.reloader.credentials.revoked)
    route, *_ = with_status_pages((RouteSettings(status_page=True),), node.settings.admin)
    assert ("Authorization", "Bearer first") in route.headers.set_request
    assert secrets.admin_token not in (None, "first")


async def test_a_restart_and_commands_know_the_token_from_data_dir(node: MagicMock, tmp_path):
    own = node.settings.node.model_copy(update={"data_dir": tmp_path})
    node.settings, node.mesh.disk = node.settings.model_copy(update={"node": own}), DiskQueue()
    for revoked in node.reloader.credentials.revoked, ():
        node.parts.state = NodeState(revoked=revoked)
        assert Node._new_reloader(node).credentials.admin_token not in (None, "first")
    with pytest.raises(ValueError, match="revoked"):
        inviting_secret(b"secret", node.settings, known_revoked(node.settings))


async def test_an_invited_machine_learns_that_the_token_is_revoked(node: MagicMock):
    config = node.parts.config.path
    assert NodeSecrets.read(node.settings).admin_token == "first"
    parts = MagicMock(file=node.parts.config, reloader=node.reloader)
    files = Inviter(None, parts, tuple)._with_revoked_credentials(
        collect_node_files(config, "10.0.0.1")
    )
    config.with_name("token.replaced").write_bytes(files.content["token.replaced"][1])
    assert NodeSecrets.read(node.settings).admin_token not in (None, "first")
