"""The credentials that each machine makes for itself after a theft."""

import shutil
from pathlib import Path

import pytest

from meshlb.config import load
from meshlb.config.credential_changes import _is_read_only_or_mounted
from meshlb.config.credential_files import digest_of
from meshlb.node.config.rotations import Rotation
from meshlb.node.credentials import NodeSecrets
from tests.unit.node.config.credential_files import (
    apply_rotations,
    contents,
    in_force,
    node_in,
    replace_all,
)


def test_after_a_theft_machines_make_the_same_credentials_but_for_own_tokens(
    tmp_path: Path,
) -> None:
    config = node_in(tmp_path)
    apply_rotations(
        config, "redis-password", Rotation.generate(in_force(config, "redis-password"), 1)
    )
    stolen = contents(config)
    twin, other = (
        shutil.copytree(config.parent, config.parents[1] / name) / config.name for name in "ab"
    )
    other.with_name("token").write_text("mine")
    for each in (config, config, twin, other):
        replace_all(each)
    now = contents(config)
    assert {name for name, _ in now.items() & stolen.items()} == {"node.toml"}
    assert contents(twin) == now
    assert {name for name, _ in contents(other).items() - now.items()} == {
        "token",
        "token.replaced",
    }
    assert in_force(other, "token").digest != digest_of(b"mine")
    assert NodeSecrets.read(load(config)).old_password_digest is None


def test_a_machine_that_has_had_lost_codes_gets_the_token_of_the_others(tmp_path: Path) -> None:
    config, earlier = node_in(tmp_path), set()
    twin = shutil.copytree(config.parent, config.parents[1] / "twin") / config.name
    for seed in (b"lost", b"lost too", b"last"):
        earlier.add(in_force(config, "token").digest)
        replace_all(config, seed, replaces_code=seed != b"lost")
    replace_all(twin, b"last")
    token = in_force(config, "token")
    assert token.content == in_force(twin, "token").content
    assert {each.old for each in token.history if each.is_finished} == earlier


@pytest.mark.parametrize("name", ["token", "my token", "schön\\token"])
def test_a_mounted_credential_is_recognized_whatever_its_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    token = tmp_path.resolve() / name
    token.write_text("secret")
    escaped = str(token).replace("\\", "\\134").replace(" ", "\\040")
    mounts = f"a / ext4 rw 0 0\nb {escaped} ext4 rw 0 0\n".encode()
    monkeypatch.setattr(Path, "read_bytes", lambda path: mounts)
    assert _is_read_only_or_mounted(token)
