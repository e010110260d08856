"""Files of a node on their way to another machine."""

from types import SimpleNamespace

import pytest

from meshlb.admin.commands import invitations
from meshlb.admin.commands.invitations import (
    InvitationError,
    InvitationFiles,
    JoinToken,
    collect_node_files,
    decrypt_files,
    derive_token_key,
    encrypt_files,
    invite,
)

SECRET = b"s" * 32


def test_a_join_token_opens_the_sealed_files_of_the_node(tmp_path):
    config = tmp_path / "node.toml"
    config.write_text('cluster.secrets_file = "secret"')
    (tmp_path / "secret").write_text("hush")
    (tmp_path / "secret").chmod(0o640)
    (tmp_path / "data").mkdir()
    token = JoinToken.parse(str(invite("shop", SECRET, ["http://10.0.0.1:7900"], now=1_000.5)))
    assert token[:3] == ("shop", 1_000 + invitations.TOKEN_LIFETIME_S, ("http://10.0.0.1:7900",))
    sealed = encrypt_files(
        collect_node_files(config, "10.0.0.1"), derive_token_key(SECRET, "shop", token.until)
    )
    files = decrypt_files(sealed, token.key)
    assert (files.own, files.config) == ("10.0.0.1", "node.toml")
    assert files.content["secret"] == (0o640, b"hush")
    assert sorted(files.content) == ["node.toml", "secret"]


def test_files_that_the_configuration_names_are_included_from_subfolders(tmp_path):
    folder = tmp_path / "meshlb"
    (folder / "tls").mkdir(parents=True)
    (tmp_path / "outside").write_text("")
    for name in ("tls/site.pem", "tls/secret", "notes"):
        (folder / name).write_text(name)
    config = folder / "node.toml"
    config.write_text(
        'cluster.secrets_file = "tls/secret"\n[[listener]]\n'
        'tls = { cert = "tls/site.pem", key = "../outside", client_ca = "missing.pem" }\n'
    )
    key = derive_token_key(SECRET, "shop", 1)
    files = decrypt_files(encrypt_files(collect_node_files(config, "10.0.0.1"), key), key)
    assert [*files.content] == ["node.toml", "tls/secret", "tls/site.pem"]


def test_paths_outside_the_folder_are_dropped_from_an_invitation():
    key = derive_token_key(SECRET, "shop", 1)
    sealed = encrypt_files(
        InvitationFiles("", "node.toml", {"../x": (1, b""), "/x": (1, b""), "a/./b": (1, b"")}), key
    )
    assert [*decrypt_files(sealed, key).content] == ["a/b"]


@pytest.mark.parametrize("changed", [{"cluster": "b"}, {"secret": b"t" * 32}, {"until": 2}])
def test_a_different_token_cannot_open_the_files(tmp_path, changed):
    config = tmp_path / "node.toml"
    config.write_text("a = 1")
    about = {"secret": SECRET, "cluster": "a", "until": 1}
    sealed = encrypt_files(collect_node_files(config, "10.0.0.1"), derive_token_key(**about))
    with pytest.raises(InvitationError, match="secrets differ"):
        decrypt_files(sealed, derive_token_key(**{**about, **changed}))


@pytest.mark.parametrize("text", ["", "hello", "é", "gaNhYmM", "lKZtZXNobGLOaylykpG1"])
def test_a_malformed_token_is_refused(text):
    with pytest.raises(InvitationError, match="not a join token"):
        JoinToken.parse(text)


def test_own_keys_and_files_that_nothing_names_stay_on_their_machine(tmp_path):
    for name in ("member.key", "member.key.old", "site.key", "lb-1.key", "redis.key", "ca.pem"):
        (tmp_path / name).touch()
    (tmp_path / "own.toml").write_text(
        'redis.tls.key = "./redis.key"\n[[listener]]\nname = "b"\ntls.key = "lb-1.key"'
    )
    (config := tmp_path / "node.toml").write_text(
        f'node.own_file = "{tmp_path}/own.toml"\ncluster.tls.key = "member.key"\n'
        'admin.tls.key = "site.key"\n[[listener]]\nname = "a"\ntls.key = "site.key"'
    )
    assert {*collect_node_files(config, "").content} == {
        "node.toml",
        "own.toml",
        "site.key",
        "ca.pem",
    }


@pytest.mark.parametrize("lacking", ["secret", "token", "key"])
def test_inviting_takes_every_credential_that_it_reveals(tmp_path, lacking):
    settings = SimpleNamespace(
        admin=SimpleNamespace(token_file=tmp_path / "token"),
        cluster=SimpleNamespace(tls=SimpleNamespace(key=tmp_path / "key")),
    )
    for name in ("secret", "token", "key"):
        (tmp_path / name).write_bytes(SECRET)
    right = invitations.inviting_secret(SECRET, settings)
    (tmp_path / lacking).write_text("another")
    assert invitations.inviting_secret((tmp_path / "secret").read_bytes(), settings) != right


def test_the_secret_alone_cannot_invite_while_the_token_file_is_empty(tmp_path):
    (tmp_path / "token").write_text("\n")
    settings = SimpleNamespace(admin=SimpleNamespace(token_file=tmp_path / "token"), cluster=None)
    with pytest.raises(ValueError, match="is empty"):
        invitations.inviting_secret(b"secret", settings)
