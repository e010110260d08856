"""The secrets that a node reads with its configuration."""

from pathlib import Path

import pytest

from meshlb.config.loader import parse
from meshlb.node.credentials import NodeSecrets
from tests.unit.config.samples import NO_CREDENTIALS, WITH_CREDENTIALS


def test_each_secret_is_read_from_its_file_and_shown_nowhere(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("s3cret\n")
    (tmp_path / "password").write_text("hush\n")
    settings = parse(WITH_CREDENTIALS, directory=tmp_path)
    read = NodeSecrets.read(settings)
    assert (read.admin_token, read.redis_password) == ("s3cret", "hush")
    assert "hush" not in repr(read)
    (tmp_path / "token").unlink()
    with pytest.raises(ValueError, match="No such file"):
        NodeSecrets.read(settings)
    assert NodeSecrets.read(parse(NO_CREDENTIALS, directory=tmp_path)) == NodeSecrets()
