"""The file `environment` follows the settings of the admin API."""

import os
from pathlib import Path

import pytest

from meshlb.config import load
from meshlb.config.certificates.issuer import new_authority
from meshlb.config.environment_file import update_environment_file
from tests.fakes.certificates import Authority

CONFIG = """
admin = { bind = "127.0.0.1:7900", tls = { issuer_file = "new.pem" } }
listener = [{ name = "web", bind = "127.0.0.1:80", routes = [{ refuse = 403 }] }]
"""
LINES = "MESHLB_ADMIN=https://127.0.0.1:7900\nMESHLB_ADMIN_CA={}\n"


def _update(folder: Path) -> None:
    old, new = new_authority(), new_authority()
    (folder / "old.pem").write_bytes(old.chain + old.key)
    (folder / "new.pem").write_bytes(new.chain + new.key)
    (folder / "both.pem").write_bytes(old.chain + new.chain)
    Authority(folder, "company")
    config = folder / "node.toml"
    config.write_text(CONFIG)
    update_environment_file(config, load(config))


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("old.pem", "new.pem"),
        ("gone.pem", "new.pem"),
        ("both.pem", "both.pem"),
        ("company.pem", "company.pem"),
    ],
)
def test_commands_trust_the_ca_of_a_new_issuer_file(
    tmp_path: Path, before: str, after: str
) -> None:
    environment = tmp_path / "environment"
    environment.write_text(LINES.format(tmp_path / before))
    _update(tmp_path)
    assert environment.read_text() == LINES.format(tmp_path / after)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_keeps_the_group_that_may_read_the_file(tmp_path: Path) -> None:
    environment = tmp_path / "environment"
    environment.write_text("MESHLB_ADMIN=http://127.0.0.1:7900\n")
    os.chown(environment, 0, 33)
    _update(tmp_path)
    assert "https" in environment.read_text()
    assert environment.stat().st_gid == 33
