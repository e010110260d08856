"""`meshlb join --renumber` on the files of a node that does not run."""

from ipaddress import ip_address
from pathlib import Path

import pytest

from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.cli.setup.config_editing import renumbered
from meshlb.config import load
from tests.unit.cli.setup.first_steps import INIT


@pytest.fixture
def renumber(invoke, tmp_path: Path):
    invoke("init", "--folder", str(tmp_path), *INIT)
    return lambda pairs: invoke("join", "--renumber", "--folder", str(tmp_path), *pairs.split())


def contents(folder: Path) -> dict[str, bytes]:
    return {each.name: each.read_bytes() for each in folder.iterdir()}


def test_only_the_own_files_change_and_only_once(renumber, tmp_path: Path):
    pairs, before = "10.0.0.1=127.0.0.5 10.0.1.1=127.0.0.6", contents(tmp_path)
    assert "still names 10.0.1.1;" in renumber(pairs).stderr
    after, cluster = contents(tmp_path), load(tmp_path / "node.toml").cluster
    assert {name for name in after if after[name] != before[name]} == {"own.toml", "environment"}
    assert cluster is not None
    assert [*map(str, cluster.join)] == ["127.0.0.5:7946", "127.0.0.6:7946", "10.0.0.1:7946"]
    assert "is now at 127.0.0.5" in renumber(pairs).stdout
    assert contents(tmp_path) == after
    assert "stays at 127.0.0.5" in renumber("127.0.0.6=127.0.0.7").stdout


@pytest.mark.parametrize(
    ("pairs", "told"),
    [
        ("10.0.0.1", "expected two IP addresses"),
        ("10.0.0.1=::1", "one IP version"),
        ("10.0.0.1=127.0.0.5 10.0.0.2=127.0.0.5", "only once"),
        ("10.0.0.1=192.0.2.7", "give it that address first"),
    ],
)
def test_a_mistake_changes_nothing(renumber, tmp_path: Path, pairs: str, told: str):
    before = contents(tmp_path)
    assert told in renumber(pairs).stderr
    assert contents(tmp_path) == before


def test_whole_addresses_are_exchanged_in_one_step():
    pairs = ("10.0.0.1", "10.0.0.2"), ("10.0.0.2", "10.0.0.1"), ("fd00::1", "fd05::1")
    changes = {ip_address(old): ip_address(new) for old, new in pairs}
    text = renumbered("10.0.0.1:1 10.0.0.2 10.0.0.11 [FD00:0::1]:1 fd00::1:1", changes)
    assert text == "10.0.0.2:1 10.0.0.1 10.0.0.11 [fd05::1]:1 fd00::1:1"


def test_a_node_advertises_no_address_of_another_one(renumber, tmp_path: Path):
    (tmp_path / "own.toml").write_text(
        '[cluster]\nbind = "0.0.0.0:7946"\nadvertise = "192.0.2.7:7946"\n'
        'addresses = ["192.0.2.100/24"]\n'
    )
    assert "floating address" in renumber("192.0.2.7=192.0.2.100").stderr
    swap = "192.0.2.7=127.0.0.5 127.0.0.5=192.0.2.7"
    assert "is now at 127.0.0.5" in renumber(swap).stdout
    assert "Nothing was written" in renumber(swap).stderr


def test_a_witness_that_cannot_reload_is_still_renumbered(renumber, tmp_path: Path, monkeypatch):
    def fail(*_: object) -> None:
        raise NodeRefusedError("the node did not start")

    monkeypatch.setattr("meshlb.cli.setup.renumbering.has_systemd_unit", lambda _: True)
    monkeypatch.setattr("meshlb.cli.setup.renumbering.run_systemctl", fail)
    (tmp_path / "node.toml").write_text(
        f'[cluster]\nname = "shop"\nwitness = true\nsecrets = ["{"abcdefg" * 6}A="]\n'
        'bind = "127.0.0.5:7946"\njoin = ["127.0.0.6:7946"]\n'
    )
    result = renumber("127.0.0.6=127.0.0.7")
    assert result.exit_code == 0, result.stderr
    assert "run `meshlb reload`" in result.stdout
