"""What rotations, and the step after a theft, make of one node's files."""

import hmac
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgpack
import pytest
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from meshlb.config import load
from meshlb.config.certificates.issuer import new_authority
from meshlb.config.credential_files import HISTORY_MAX, CredentialFile
from meshlb.config.kept_files import with_snapshots_if_needed
from meshlb.core.configuration.common_file import AgreedFile, AttachedFile, PushedFile
from meshlb.core.consensus.value import Value
from meshlb.errors import AdminError, ConfigError, NoMajorityError
from meshlb.hooks import LateBound
from meshlb.model import NodeName
from meshlb.monitoring.rules.reloads import config_change_findings
from meshlb.node.config.applied_push import FileVersion
from meshlb.node.config.common_file import APPLY_RETRY_S
from meshlb.node.config.pushed_files import (
    attachment_writes,
    missed_attachment_writes,
    with_current_credentials,
)
from meshlb.node.config.reloading import PartlyAppliedError
from meshlb.node.config.rotations import (
    OVERDUE_MS,
    CredentialRotator,
    Rotation,
    RotationQuery,
    pack_rotations,
    rotated,
    with_rotation,
    write_rotated,
)
from meshlb.node.credentials import NodeSecrets
from meshlb.wire.topics import pack
from tests.fakes.evidence import evidence_from
from tests.peers.harness.mesh import new_secret
from tests.unit.config.samples import WITH_CREDENTIALS
from tests.unit.node.config.credential_files import (
    TLS,
    apply_rotations,
    contents,
    in_force,
    node_in,
    replace_all,
)


@pytest.fixture
def config(tmp_path: Path) -> Path:
    return node_in(tmp_path)


def test_a_node_follows_all_rotations_that_it_has_missed(config: Path) -> None:
    first = Rotation.generate(in_force(config, "token"), 1)._replace(is_finished=True)
    second = Rotation.generate(rotated(in_force(config, "token"), (first,))[0], 2)
    config.with_name("token").write_bytes(b"\xef\xbb\xbffirst\r\n")
    config.with_name("token").chmod(0o640)
    before = contents(config)
    apply_rotations(config, "token", first, second, is_trial=True)
    assert contents(config) == before
    apply_rotations(config, "token", first, second)
    file = in_force(config, "token")
    assert (file.digest, file.overlapping_digest) == (second.new, first.new)
    assert file.path.stat().st_mode & 0o777 == 0o640
    apply_rotations(config, "token", first, second._replace(is_finished=True))
    apply_rotations(config, "token", first, second)  # The stores were restored from a snapshot.
    assert in_force(config, "token").overlapping_digest is None


def test_a_token_of_its_own_stays_and_cannot_open_the_new_one(config: Path) -> None:
    rotation = Rotation.generate(in_force(config, "token"), 1)
    apply_rotations(config, "token", rotation)
    config.with_name("token").write_text("mine")
    apply_rotations(config, "token", rotation)
    own = in_force(config, "token")
    assert (own.content, own.overlapping_digest) == (b"mine", None)
    with pytest.raises(ValueError, match="copy that file"):
        rotation.decrypt_new_content(own)


def test_the_digest_of_a_long_credential_does_not_open_its_successor(config: Path) -> None:
    rotation = Rotation.generate(file := in_force(config, "ca"), 1)

    def opened(key: bytes, message: bytes) -> bytes:
        cipher = AESGCM(hmac.digest(key, message, "sha256"))
        return cipher.decrypt(rotation.sealed[:12], rotation.sealed[12:], None)

    with pytest.raises(InvalidTag):
        opened(rotation.old, b"meshlb rotation")
    assert b"PRIVATE KEY" in opened(b"meshlb rotation", file.content.strip())


def test_a_read_only_file_that_has_the_new_token_is_not_a_fault(config: Path) -> None:
    rotation = Rotation.generate(file := in_force(config, "token"), 1)._replace(is_finished=True)
    file.path.write_bytes(rotation.decrypt_new_content(file))
    file.path.chmod(0o440)
    before = contents(config)
    apply_rotations(config, "token", rotation)
    assert contents(config) == before


def test_a_member_keeps_its_files_so_that_a_rotation_applies_no_staged_one(config: Path) -> None:
    cluster = f'[cluster]\nname = "c"\nbind = "127.0.0.1:7946"\nsecrets = ["{new_secret()}"]'
    config.write_text(WITH_CREDENTIALS + cluster)
    settings = with_snapshots_if_needed(load(config))
    config.with_name("password").write_text("staged")
    assert NodeSecrets.read(settings).redis_password == "hush"


def test_the_first_of_two_rotations_stays_and_the_oldest_is_forgotten(config: Path) -> None:
    first, second = (Rotation.generate(in_force(config, "token"), 1) for _ in range(2))
    assert with_rotation(second, (first,)) == (first,)
    full = tuple(Rotation("ca", b"%d" % it, b"", is_finished=True) for it in range(HISTORY_MAX))
    assert with_rotation(first, full) == (*full[1:], first)


def test_an_edit_that_is_not_in_force_is_not_overwritten(config: Path) -> None:
    file = in_force(config, "token")
    file.path.write_text("edited")
    with pytest.raises(ConfigError, match="was edited"):
        write_rotated(config, load(config), file, (Rotation.generate(file, 1),), is_trial=False)


@pytest.mark.parametrize("renames", [1, 2, 3])
def test_a_crash_while_finishing_leaves_only_the_new_ca(config: Path, renames: int) -> None:
    apply_rotations(config, "ca", rotation := Rotation.generate(in_force(config, "ca"), 1))
    finished, rename, disks = rotation._replace(is_finished=True), os.replace, []

    def recorded(*names: str, **folders: int) -> None:
        disks.append(contents(config))
        rename(*names, **folders)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "replace", recorded)
        apply_rotations(config, "ca", finished)
    whole = contents(config)
    config.with_name("issuer.pem.replaced").unlink()
    for name, content in disks[renames].items():
        config.with_name(name).write_bytes(content)
    apply_rotations(config, "ca", finished)
    assert contents(config) == whole


def test_the_file_for_clients_follows_a_ca_that_was_pushed(config: Path) -> None:
    made = new_authority()
    config.with_name("issuer.pem").write_bytes(made.chain + made.key)
    apply_rotations(config, "ca")
    assert contents(config)["ca.pem"] == made.chain
    config.with_name("ca.pem").write_text("of the company")
    apply_rotations(config, "ca")
    assert contents(config)["ca.pem"] == b"of the company"


@pytest.mark.parametrize(
    ("label", "text", "reason"),
    [
        ("ca", f'{WITH_CREDENTIALS}{TLS}client_ca = "ca.pem"', "`client_ca` names"),
        ("token", WITH_CREDENTIALS.replace('"token"', '"../token"'), "is outside of"),
        ("token", WITH_CREDENTIALS.replace('"password"', '"token"'), "a file of its own"),
    ],
    ids=["client-ca", "outside", "shared"],
)
def test_a_file_with_another_purpose_or_owner_is_left_alone(
    config: Path, label: str, text: str, reason: str
) -> None:
    (config.parents[1] / "token").write_text("provided")
    config.write_text(text)
    before = in_force(config, label)
    with pytest.raises(ConfigError, match=reason):
        apply_rotations(config, label, Rotation.generate(before, 1))
    assert any(f"{label}: NOT replaced" in line for line in replace_all(config))
    assert in_force(config, label) == before


def test_no_push_brings_a_replaced_password_back_and_none_needs_force(config: Path) -> None:
    def pushed(password: bytes) -> PushedFile:
        beside = {"password": AttachedFile(password, 1 << 60)}
        return PushedFile.of(b"", b"", by="me", asked=NodeName("lb-2"), attachments=beside)

    old, path = pushed(b"hush\n"), config.with_name("password")
    replace_all(config)
    assert with_current_credentials(config, {"password": b"hush"}) == {
        "password": path.read_bytes()
    }
    assert (
        attachment_writes(config, old, AgreedFile(), {}, is_forced=True)
        == missed_attachment_writes(config, old, AgreedFile(1, old), {}, is_confirmed=True)
        == {}
    )
    applied = {"password": FileVersion.of(old.attachments["password"])}
    chosen = attachment_writes(
        config, pushed(b"chosen"), AgreedFile(1, old), applied, is_forced=False
    )
    assert chosen[path].content == b"chosen"
    path.write_text("an edit that nobody has pushed")
    assert with_current_credentials(config, {"password": b"hush"}) == {}


def node_with_rotations(config: Path, *labels: str) -> Any:
    """Return all that a rotator needs, in a cluster that has begun to replace these credentials."""
    value = Value(pack([Rotation.generate(in_force(config, each), 1) for each in labels]), 0)

    async def change(key: bytes, step: Any) -> Any:
        return step(value)[1]

    silence = SimpleNamespace(handle=lambda *given: None, watch=lambda **given: None)
    return SimpleNamespace(
        broadcasts=silence,
        best_effort=silence,
        keys=None,
        file=SimpleNamespace(path=config),
        settings=load(config),
        credentials=NodeSecrets.read(load(config)),
        loaded_at=0,
        change=change,
        refuse_if_alone=lambda: None,
        rotator=LateBound(),
        clock_ms=lambda: OVERDUE_MS,
    )


async def test_a_read_only_file_with_the_new_token_does_not_block_the_finish(config: Path) -> None:
    node = node_with_rotations(config, "token")
    rotator, file = (
        CredentialRotator(node, node, values=node, reloader=node),
        node.credentials.files[0],
    )
    file.path.chmod(0o440)
    await node.rotator.get().follow_rotations()
    rotation = rotator.unfinished()["token"]
    finish = RotationQuery(rotation._replace(is_finished=True), is_trial=True)
    assert "read-only" in (await rotator._report(finish)).fault
    file.path.chmod(0o640)
    file.path.write_bytes(rotation.decrypt_new_content(file))
    file.path.chmod(0o440)
    node.credentials = NodeSecrets.read(load(config))
    assert await rotator._report(finish) == (True, "")


@pytest.mark.parametrize("is_stolen", [False, True])
async def test_a_revoked_token_is_replaced_again_but_not_by_a_thiefs_rotation(
    config: Path, is_stolen: bool
) -> None:
    rotation = Rotation.generate(file := in_force(config, "token"), 1)._replace(is_finished=True)
    if is_stolen:
        replace_all(config)
    else:
        apply_rotations(config, "token", rotation)
    file.path.write_bytes(file.content)
    node = node_with_rotations(config)
    node.change = AsyncMock(return_value=(rotation,))
    node.apply_file_contents, node.broadcast_token = AsyncMock(), Mock()
    CredentialRotator(node, node, values=node, reloader=node)
    await node.rotator.get().follow_rotations()
    assert in_force(config, "token").digest == (rotation.old if is_stolen else rotation.new)


def test_rotating_a_token_does_not_revoke_a_password_that_equals_it(config: Path) -> None:
    config.with_name("password").write_text("first")
    apply_rotations(
        config, "token", Rotation.generate(in_force(config, "token"), 1)._replace(is_finished=True)
    )
    assert NodeSecrets.read(load(config)).redis_password == "first"


async def test_no_rotation_is_followed_while_a_thief_may_be_a_member(config: Path) -> None:
    node, before = node_with_rotations(config, "ca"), contents(config)
    node.keys = SimpleNamespace(is_locked_down=True)
    CredentialRotator(node, node, values=node, reloader=node)
    await node.rotator.get().follow_rotations()
    assert contents(config) == before
    node.keys.is_locked_down = False
    await node.rotator.get().follow_rotations()
    assert contents(config) != before


async def test_a_forgotten_or_failed_rotation_is_a_finding(
    config: Path,
) -> None:
    node = node_with_rotations(config, "ca", "token")
    config.with_name("token").chmod(0o440)
    rotator = CredentialRotator(node, node, values=node, reloader=node)
    await node.rotator.get().follow_rotations()
    assert rotator.overdue() == ()
    node.clock_ms = lambda: OVERDUE_MS + 2
    shown = {"overdue_rotations": rotator.overdue(), "failed_rotations": rotator.faults}
    *_, forgotten, failed = config_change_findings(evidence_from({"config": shown}, ()))
    assert forgotten.text == "`meshlb keys rotate ca` is not finished"
    assert "token is read-only" in failed.detail

    refusals = [AdminError(409, "stolen", "the lockdown has begun meanwhile")]
    node.keys = SimpleNamespace(is_locked_down=False, refuse_in_lockdown=Mock(side_effect=refusals))
    with pytest.raises(AdminError, match="meanwhile"):
        await rotator.rotate("redis-password", finish=False)


@pytest.mark.parametrize("fails_at", ["read", "write", "lockdown"])
async def test_a_failed_rotation_counts_as_a_change_once_it_may_be_stored(
    config: Path, fails_at: str
) -> None:
    node = node_with_rotations(config)

    async def change(key: bytes, step: Any) -> Any:
        stored, rotations = step(None)
        if fails_at == ("read" if stored is None else "write"):
            raise NoMajorityError("no answer")
        return rotations

    node.change, node.proxies = change, list
    refusals = [None, AdminError(409, "stolen", "a lockdown has begun since the dry run")]
    node.keys = SimpleNamespace(is_locked_down=False, refuse_in_lockdown=Mock(side_effect=refusals))
    rotator = CredentialRotator(node, node, values=node, reloader=node)
    rotator._inquiry = SimpleNamespace(ask=AsyncMock(return_value=({}, {})))
    with pytest.raises(AdminError) as caught:
        await rotator.rotate("token", finish=False)
    assert caught.value.has_changed == (fails_at != "read")


def test_a_rotation_keeps_the_fields_of_a_later_release() -> None:
    begun, other = Rotation("token", b"a", b"b", False), Rotation("ca", b"c", b"d", False)
    finished = begun._replace(is_finished=True)
    after = pack_rotations((finished, other), msgpack.packb([[*begun, {"made-up": 1}]]))
    assert msgpack.unpackb(after) == [[*finished, {"made-up": 1}], [*other]]


async def test_a_partly_applied_rotation_is_a_fault_until_it_is_applied(config: Path) -> None:
    def fail_late(*_: object) -> None:
        node.credentials = NodeSecrets.read(load(config))
        raise ConfigError(["partly applied"])

    node = node_with_rotations(config, "redis-password")
    node.apply_file_contents, node.broadcast_token = AsyncMock(side_effect=fail_late), Mock()
    rotator = CredentialRotator(node, node, values=node, reloader=node)
    for _ in range(2):
        await node.rotator.get().follow_rotations()
        assert rotator.faults == {"redis-password": "partly applied"}
    node.apply_file_contents = AsyncMock()
    await node.rotator.get().follow_rotations()
    assert (rotator.faults, node.apply_file_contents.await_count) == ({}, 1)


async def test_a_partly_applied_rotation_is_retried_with_pauses(mock_clock, config: Path) -> None:
    node = node_with_rotations(config, "redis-password")
    node.apply_file_contents = AsyncMock(side_effect=PartlyAppliedError)
    CredentialRotator(node, node, values=node, reloader=node)
    for pause_s, attempts in (0, 1), (0, 1), (APPLY_RETRY_S + 1, 2):
        mock_clock.jump(pause_s)
        await node.rotator.get().follow_rotations()
        assert node.apply_file_contents.await_count == attempts


def add_tokens(config: Path, **tokens: bytes) -> None:
    for name, content in tokens.items():
        config.with_name(name).write_bytes(content)
        table = f'[[admin.tokens]]\nname = "{name}"\ntoken_file = "{name}"\nrole = "read"\n'
        config.write_text(config.read_text() + table)


async def follow_under_names(config: Path, rotation: Rotation, **tokens: bytes) -> None:
    """Follow `rotation` at a node that has these named tokens."""
    add_tokens(config, **tokens)
    node = node_with_rotations(config)
    node.change = AsyncMock(return_value=(rotation,))
    node.apply_file_contents, node.broadcast_token = AsyncMock(), Mock()
    CredentialRotator(node, node, values=node, reloader=node)
    await node.rotator.get().follow_rotations()


def rotation_of(label: str, content: bytes) -> tuple[Rotation, bytes]:
    file = CredentialFile(label, Path(), content, ())
    rotation = Rotation.generate(file, 1)
    return rotation, rotation.decrypt_new_content(file)


@pytest.mark.parametrize("is_finished", [False, True])
async def test_a_node_follows_a_missed_rotation_of_a_token_that_was_renamed_since(
    config: Path, is_finished: bool
) -> None:
    rotation, _ = rotation_of("token ci", b"old")
    await follow_under_names(config, rotation._replace(is_finished=is_finished), deploy=b"old")
    file = in_force(config, "token deploy")
    assert file.digest == rotation.new
    assert file.overlapping_digest == (None if is_finished else rotation.old)


async def test_a_node_reports_that_it_shares_a_token_under_another_name(config: Path) -> None:
    add_tokens(config, deploy=b"old")
    node = node_with_rotations(config)
    rotator = CredentialRotator(node, node, values=node, reloader=node)
    for content, is_shared in ((b"old", True), (b"another", False)):
        rotation, _ = rotation_of("token ci", content)
        assert tuple(await rotator._report_on(rotation, True)) == (is_shared, "")


@pytest.mark.parametrize("name", ["ci", "renamed"])
async def test_an_old_token_that_was_given_a_name_of_its_own_stays(config: Path, name: str) -> None:
    rotation, new = rotation_of("token ci", b"old")
    await follow_under_names(config, rotation, legacy=b"old", **{name: new})
    assert in_force(config, "token legacy").content == b"old"


async def test_a_password_does_not_follow_a_removed_token_that_equals_it(config: Path) -> None:
    await follow_under_names(config, rotation_of("token ci", b"hush")[0])
    assert in_force(config, "redis-password").content == b"hush\n"
