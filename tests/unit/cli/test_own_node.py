import os
from pathlib import Path

import pytest

from meshlb.cli.own_node import ADMIN_AND_TOKEN_VARIABLES, find_own_node

WRITTEN = """\
# By hand.
MESHLB_ADMIN="http://10.0.0.1:7900"
  MESHLB_TOKEN_FILE=/etc/meshlb/token
PATH=/nowhere
"""


@pytest.fixture(autouse=True)
def _environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a node; what a test adds goes again."""
    for name in ADMIN_AND_TOKEN_VARIABLES:
        monkeypatch.setenv(name, "")
        monkeypatch.delenv(name)


def test_commands_find_the_node_of_their_machine_and_nothing_else(tmp_path: Path) -> None:
    path = os.environ["PATH"]
    (tmp_path / "environment").write_text(WRITTEN)
    find_own_node(str(tmp_path / "environment"))
    assert [os.environ[name] for name in ADMIN_AND_TOKEN_VARIABLES] == [
        "http://10.0.0.1:7900",
        "/etc/meshlb/token",
    ]
    assert os.environ["PATH"] == path


def test_an_explicit_admin_address_does_not_get_the_local_nodes_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESHLB_ADMIN", "http://10.0.0.2:7900")
    (tmp_path / "environment").write_text(WRITTEN)
    find_own_node(str(tmp_path / "environment"))
    assert "MESHLB_TOKEN_FILE" not in os.environ


def test_a_missing_environment_file_sets_no_admin_address(tmp_path: Path) -> None:
    find_own_node(str(tmp_path / "environment"))
    assert "MESHLB_ADMIN" not in os.environ
