"""What a node writes of the files that come with a push, and what it keeps."""

from pathlib import Path

import pytest

from meshlb.core.configuration.common_file import AgreedFile, AttachedFile, PushedFile
from meshlb.errors import ConfigError
from meshlb.model import NodeName
from meshlb.node.config.pushed_files import attachment_writes
from tests.fakes.certificates import Authority


def pushed(**files: bytes) -> PushedFile:
    beside = {name: AttachedFile(content, 0) for name, content in files.items()}
    return PushedFile.of(b"a", b"", by="me", asked=NodeName("lb-1"), attachments=beside)


@pytest.fixture
def config(tmp_path: Path) -> Path:
    (tmp_path / "meshlb").mkdir()
    return tmp_path / "meshlb/node.toml"


def test_a_first_push_replaces_an_older_certificate_and_keeps_a_copy(
    config: Path, tmp_path: Path
) -> None:
    old, new = (Authority(tmp_path).sign("shop.example").cert.read_bytes() for _ in range(2))
    place = config.with_name("pem")
    place.write_bytes(old)
    place.chmod(0o600)
    written = attachment_writes(config, pushed(pem=new), AgreedFile(), {}, is_forced=False)
    assert {path.name: (each.content, each.mode) for path, each in written.items()} == {
        "pem": (new, 0o600),
        "pem.before-push-1": (old, 0o600),
    }


def test_a_node_keeps_a_certificate_of_its_own_unless_told_otherwise(
    config: Path, tmp_path: Path
) -> None:
    own, site = (Authority(tmp_path).sign(name).cert.read_bytes() for name in ("lb-2", "shop"))
    config.with_name("pem").write_bytes(own)
    with pytest.raises(ConfigError, match="is a certificate for lb-2, but the pushed one is not"):
        attachment_writes(config, pushed(pem=site), AgreedFile(), {}, is_forced=False)
    assert len(attachment_writes(config, pushed(pem=site), AgreedFile(), {}, is_forced=True)) == 2


def test_an_identical_file_is_not_rewritten(config: Path) -> None:
    config.with_name("users").write_bytes(b"ali")
    assert attachment_writes(config, pushed(users=b"ali"), AgreedFile(), {}, is_forced=True) == {}


@pytest.mark.parametrize("name", ["../outside", "lists/../../outside"])
def test_a_push_brings_no_file_outside_the_folder_of_the_configuration(
    config: Path, name: str
) -> None:
    with pytest.raises(ConfigError, match="only to that folder or below"):
        attachment_writes(config, pushed(**{name: b"a"}), AgreedFile(), {}, is_forced=True)
