"""A whole rotation, and a theft, at members whose secrets are in files."""

import base64
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs

from meshlb.admin.commands.backup import adopt_hash_key
from meshlb.cli import json_result
from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.cli.setup.theft import TheftCode, replace_stolen
from meshlb.config.loader import read_secrets
from meshlb.config.secrets_file import Theft, theft_note_in, with_secrets
from meshlb.core.affinity.cookies.cookie import CookieSealer
from meshlb.core.protocols.tls.names_and_tickets import TicketKeys
from meshlb.errors import AdminError
from meshlb.model import BackendName, ClusterSecret, NodeName, PoolName, SessionKey
from meshlb.wire.backup import SavedCluster
from meshlb.wire.seal import key_id_of
from tests.fakes.collaborators import key_commands
from tests.runtime.cluster.kit import SECRET, Node, cluster, until
from tests.unit.config.samples import MINIMAL

NEW, PLANTED = ClusterSecret(b"n" * 32), ClusterSecret(b"p" * 32)
THEFT = Theft(key_id_of(NEW), (NodeName("a"), NodeName("b")))


def reload(
    node: Node, folder: Path, *secrets: bytes, theft: Theft | None = None, mode: int = 0o640
) -> Path:
    file = folder / node.mesh.name
    file.unlink(missing_ok=True)
    file.write_bytes(b"# of the shop\n" + with_secrets(file, secrets, theft).content)
    file.chmod(mode)
    options = replace(node.options, secrets=secrets, secrets_file=file, theft=theft_note_in(file))
    node.mesh.reconfigure(options)
    return file


def sealer(secrets: Sequence[bytes]) -> CookieSealer:
    return CookieSealer(secrets, pool=PoolName("app"), name="MESHLB")


def cookie(secret: bytes, at: float) -> bytes:
    return sealer([secret]).seal_new_session(
        SessionKey(bytes(16)), BackendName("s1"), at, bytes(12)
    )


async def test_a_rotation_updates_the_files_and_leaves_only_the_old_cookies(tmp_path: Path) -> None:
    async with cluster("a", "b") as (nodes, nursery):
        files = [reload(node, tmp_path, SECRET) for node in nodes]
        nodes[0].keys.clock_ms = lambda: 5_000_000
        with files[1].open("ab") as file:  # An edit that awaits a reload.
            file.write(base64.b64encode(NEW) + b"\n")
        await key_commands(nodes[0].mesh).rotate(None, force=False)
        (new,) = nodes[0].keys.keyring.secrets
        await until(lambda: [*map(read_secrets, files)] == [[new], [new, NEW]])
        assert "# of the shop" in files[0].read_text()
        assert files[0].stat().st_mode & 0o777 == 0o640
        await nodes[0].mesh.disk.wait()
        with capture_logs() as lines:  # A renewed certificate applies the old settings again.
            nodes[0].keys.configure((SECRET,), files[0])
        assert lines == []

        empty = Node("c", join=[nodes[1].address], secrets=(new,))
        await nursery.start(empty.run)
        await until(lambda: empty.is_synced)
        secrets = empty.keys.cookie_secrets
        assert SECRET not in secrets
        assert empty.keys.retired_at_s == 5_001
        assert empty.keys.hash_key == nodes[0].keys.hash_key
        opened = [sealer(secrets).open(cookie(SECRET, at)) for at in (4_000, 9_000)]
        assert [each and each.refreshed_at for each in opened] == [4_000, 5_001]
        for old in (SECRET, secrets[1]):
            ticket = TicketKeys([old], purpose=b"").encryption_key(0)
            assert TicketKeys(secrets, purpose=b"").decryption_key(ticket.name, 0) is None


async def test_a_rotation_stops_at_a_read_only_file_or_an_absent_member(tmp_path: Path) -> None:
    async with cluster("a", "b") as ((a, b), _):
        commands = key_commands(a.mesh)
        reload(a, tmp_path, SECRET)
        reload(b, tmp_path, SECRET, mode=0o440)
        with pytest.raises(AdminError, match="stopped at b: the node cannot write") as stopped:
            await commands.rotate(None, force=False)
        assert stopped.value.has_changed, "the audit log has to show the attempt"
        await until(lambda: a.keys.keyring.secrets == b.keys.keyring.secrets == (SECRET,))
        file = reload(b, tmp_path, SECRET, NEW, mode=0o440)
        await commands.rotate(NEW, force=False)
        await until(lambda: b.keys.keyring.secrets == (NEW,))
        assert read_secrets(file) == [SECRET, NEW]
        await b.stop()
        await until(lambda: a.states()["b"].name == "DEAD")
        with pytest.raises(AdminError, match="stopped at b: a member that is away") as stopped:
            await commands.rotate(None, force=False)
        assert not stopped.value.has_changed


async def test_a_member_without_the_code_is_left_with_no_secret_of_the_cluster(
    tmp_path: Path,
) -> None:
    async with cluster("a", "b", "late") as ((a, b, late), _):
        files = [reload(a, tmp_path, SECRET, NEW, theft=THEFT)]
        with pytest.raises(AdminError, match="stolen secrets still work"):
            await key_commands(a.mesh).install(NEW)
        await until(lambda: THEFT.new_id in late.keys.known_key_ids())
        late.keys.remove(THEFT.new_id, members=(), force=True)
        late.keys.install(PLANTED)
        await until(lambda: key_id_of(PLANTED) in a.keys.known_key_ids([b.mesh.name]))
        assert a.keys.keyring.secrets == (SECRET, NEW)

        files.append(reload(b, tmp_path, SECRET, NEW, theft=THEFT))
        await until(lambda: a.keys.theft is b.keys.theft is None)
        late.keys.install(ClusterSecret(b"q" * 32))  # Its links last for a few more seconds.
        await until(lambda: not (a.keys.is_locked_down or b.keys.is_locked_down))
        assert NEW not in late.keys.keyring.secrets
        for node, file in zip((a, b), files, strict=True):
            await node.mesh.disk.wait()
            assert node.keys.keyring.secrets == (NEW,)
            assert (read_secrets(file), theft_note_in(file)) == ([NEW], THEFT)
            node.keys.drop_theft_note()
            await node.mesh.disk.wait()
            assert (read_secrets(file), theft_note_in(file)) == ([NEW], None)
            assert "late" not in [link.name for link in node.part.links.all()]
            assert sealer(node.keys.cookie_secrets).open(cookie(SECRET, 4_000))

        reload(a, tmp_path, SECRET, NEW, theft=THEFT)  # A tool has put an older file back.
        assert (a.keys.is_locked_down, a.keys.keyring.secrets) == (False, (NEW,))


async def test_a_planted_secret_with_the_id_of_the_new_one_does_not_stay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    codes = [TheftCode(number.to_bytes(32)) for number in (53_608, 62_758)]
    new, planted = (code.derive(b"meshlb theft secret") for code in codes)
    assert key_id_of(new) == key_id_of(planted)
    config = tmp_path / "node.toml"
    monkeypatch.setattr("meshlb.cli.setup.theft._is_bound", lambda address: False)
    config.write_text(
        f'{MINIMAL}[cluster]\nname = "shop"\nbind = "127.0.0.1:7946"\nsecrets_file = "a"\n'
    )
    async with cluster("a") as ((a,), nursery):
        file = reload(a, tmp_path, SECRET, planted)
        late = Node("late", join=[a.address], secrets=(planted,))
        await nursery.start(late.run)
        await until(lambda: bool(a.part.links.all()))
        (link,) = a.part.links.all()
        client: Any = None
        replace_stolen(client, config, str(codes[0]), force=False, is_reviewed=False, as_json=False)
        reload(a, tmp_path, *read_secrets(file), theft=theft_note_in(file))
        assert a.keys.keyring.secrets == (SECRET, new)
        assert not link.is_open


async def test_a_secret_that_goes_during_a_handshake_opens_no_link(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cluster("a") as ((a,), nursery):

        def admit(peer: object) -> None:
            reload(a, tmp_path, SECRET)

        reload(a, tmp_path, SECRET, PLANTED)
        monkeypatch.setattr(a.part.links, "_admit_accepted", admit)
        await nursery.start(Node("late", join=[a.address], secrets=(PLANTED,)).run)
        await until(lambda: a.mesh.counters.handshakes_failed["broken"] > 0)
        assert a.mesh.counters.links_opened == 0


async def test_single_steps_leave_the_file_alone_as_another_cluster_may_use_it(
    tmp_path: Path,
) -> None:
    async with cluster("a", "b") as (nodes, _):
        files = [reload(node, tmp_path, SECRET) for node in nodes]
        commands = key_commands(nodes[0].mesh)
        await commands.install(NEW)
        await commands.use(key_id_of(NEW), force=True)
        await commands.remove(key_id_of(SECRET), force=True)
        assert [*map(read_secrets, files)] == [[SECRET], [SECRET]]
        await commands.rotate(NEW, force=False)
        await until(lambda: [*map(read_secrets, files)] == [[NEW], [NEW]])


async def test_a_restore_under_the_first_secret_opens_the_cookies_of_a_later_one() -> None:
    async with cluster("a") as ((lost,), _):
        await key_commands(lost.mesh).rotate(NEW, force=True)
        saved = SavedCluster(lost.keys.hash_key, b"", lost.keys.cookie_keys())
    async with cluster("a") as ((a,), _):
        assert a.keys.hash_key == saved.hash_key
        stores = Mock(mesh=a.mesh, hash_key=lambda: a.keys.hash_key)
        assert not adopt_hash_key(stores, saved, is_new=True)
        assert sealer(a.keys.cookie_secrets).open(cookie(NEW, 4_000))


def test_the_code_is_in_the_json_although_the_last_reload_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshlb.cli.setup.theft._is_bound", lambda address: True)
    (file := tmp_path / "a").write_bytes(base64.b64encode(SECRET))
    (config := tmp_path / "node.toml").write_text(
        f'{MINIMAL}[cluster]\nname = "shop"\nbind = "127.0.0.1:7946"\nsecrets_file = "a"\n'
    )
    client = Mock(send=Mock(side_effect=[{"push": 0, "waiting_for": []}, NodeRefusedError("no")]))
    with json_result.collecting() as result, pytest.raises(NodeRefusedError, match="restart the"):
        replace_stolen(client, config, None, force=False, is_reviewed=False, as_json=True)
    code = TheftCode.parse(str(result.fields["code"]))
    assert code.derive(b"meshlb theft secret") in read_secrets(file)
