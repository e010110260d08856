"""Which files go with a configuration."""

import os
import tomllib
from pathlib import Path

import pytest

from meshlb.config.attached_files import attachments_named_in, path_inside, read_attachments

TEXT = """
node = { own_file = "own.toml", data_dir = "data" }
admin.token_file = "token"
redis.password_file = "password"
[cluster]
secrets_file = "secret"
tls = { cert = "lb-1.pem", key = "lb-1.key", ca = "ca.pem" }
[[listener]]
access_log = "access.log"
tls = { cert = "site.pem", key = "site.key", certificates = [{ cert = "b.pem", key = "b.key" }] }
error_pages = { "503" = "busy.html", "5xx" = ["error.html", "busy.html"] }
routes = [{ users_file = "lists/users" }, { files = "www" }]
[pool.app]
tls = { ca = "/etc/ssl/ca.pem" }
"""


def test_shared_files_are_listed_and_per_node_files_are_not() -> None:
    assert sorted(attachments_named_in(tomllib.loads(TEXT))) == [
        "/etc/ssl/ca.pem",
        "b.key",
        "b.pem",
        "busy.html",
        "ca.pem",
        "error.html",
        "lists/users",
        "password",
        "site.key",
        "site.pem",
    ]


@pytest.mark.parametrize(
    "text", ["listener = 3", "listener = [4]", "pool.app = []", "pool = [{}]", "listener = {}"]
)
def test_a_malformed_configuration_lists_no_files(text: str) -> None:
    assert attachments_named_in(tomllib.loads(text)) == []


def test_only_files_inside_the_configuration_folder_are_collected(tmp_path: Path) -> None:
    folder = tmp_path / "meshlb"
    (folder / "lists").mkdir(parents=True)
    (tmp_path / "outside").write_text("hush")
    (folder / "lists/users").write_text("ali")
    (folder / "ca.pem").write_text("ca")
    named = ["lists/users", str(folder / "ca.pem"), "../outside", "missing", "."]
    document = {"listener": [{"tls": {"cert": name}} for name in named]}
    assert read_attachments(document, folder) == {
        "lists/users": b"ali",
        str(folder / "ca.pem"): b"ca",
    }


@pytest.mark.skipif(os.geteuid() != 0, reason="root alone can make links of others")
def test_a_symlink_owned_by_another_user_is_refused(tmp_path: Path) -> None:
    (tmp_path / "of-root").touch(0o600)
    (tmp_path / "key").symlink_to("of-root")
    document = {"listener": [{"tls": {"key": "key"}}]}
    assert read_attachments(document, tmp_path)
    os.chown(tmp_path / "key", 7946, 7946, follow_symlinks=False)
    with pytest.raises(ValueError, match="refusing to read"):
        read_attachments(document, tmp_path)


def test_files_are_attached_if_the_path_of_the_folder_has_two_dots(tmp_path: Path) -> None:
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "site.pem").write_bytes(b"certificate")
    folder = tmp_path / "conf.d/.."
    document = {"listener": [{"tls": {"cert": "site.pem"}}]}
    assert read_attachments(document, folder) == {"site.pem": b"certificate"}
    for name in (".", "..", "../site.pem", "conf.d/../../site.pem"):
        assert path_inside(name, folder) is None
