"""What is a node's own takes precedence, and its faults name the file that they are in."""

from pathlib import Path

import pytest

from meshlb.config import load
from meshlb.config.loader import read_merged_document
from meshlb.errors import ConfigError
from meshlb.model import Address, PoolName
from tests.unit.config.samples import MINIMAL, SECRET

COMMON = (
    MINIMAL
    + f"""
[node]
own_file = "own.toml"
[cluster]
name = "shop"
join = ["10.0.0.1:7946"]
secrets = ["{SECRET}"]
"""
)


def in_two_files(folder: Path, own: str, common: str = COMMON) -> Path:
    (folder / "node.toml").write_text(common)
    (folder / "own.toml").write_bytes(own.encode("utf-8-sig"))
    return folder / "node.toml"


def test_the_own_file_overrides_the_shared_file_option_by_option(tmp_path: Path) -> None:
    own = """
node.name = "lb-2"
cluster = { bind = "10.0.0.2:7946", join = [] }
[[listener]]
name = "web"
bind = "10.0.0.2:80"
[[listener]]
name = "inside"
bind = "10.0.1.2:80"
pool = "app"
[[pool.app.backend]]
name = "s2"
address = "127.0.0.1:9002"
"""
    settings = load(in_two_files(tmp_path, own))
    assert settings.node.name == "lb-2"
    assert settings.cluster is not None
    assert settings.cluster.name == "shop"
    assert (settings.cluster.bind, settings.cluster.join) == (Address("10.0.0.2", 7946), ())
    assert [(each.name, str(each.bind), each.pool) for each in settings.listeners] == [
        ("web", "10.0.0.2:80", "app"),
        ("inside", "10.0.1.2:80", "app"),
    ]
    assert [each.name for each in settings.pools[PoolName("app")].backends] == ["s1", "s2"]


@pytest.mark.parametrize(
    ("own", "faults"),
    [
        (
            """
cluster.bind = "10.0.0.2"
[[listener]]
name = "other"
pool = "gone"
[[listener]]
name = "web"
bind = 80
""",
            [
                "line 5: listener[0].pool = 7: ",
                "{own}, line 2: cluster.bind = ",
                "{own}, line 3: listener[0].bind: ",
                '{own}, line 5: listener[0].pool = "gone": ',
                "{own}, line 8: listener[1].bind = 80: ",
            ],
        ),
        ("node.name 7", ["{own}, line 1"]),
        ('node.own_file = "third.toml"', ["{own}: sets `own_file`, which only"]),
    ],
)
def test_a_fault_names_the_file_and_the_line_that_it_is_in(
    own: str, faults: list[str], tmp_path: Path
) -> None:
    config = in_two_files(tmp_path, own, COMMON.replace('pool = "app"', "pool = 7", 1))
    with pytest.raises(ConfigError) as caught:
        load(config)
    starts = [each.format(own=tmp_path / "own.toml") for each in faults]
    begin = [fault[: len(s)] for fault, s in zip(caught.value.faults, starts, strict=True)]
    assert begin == starts


def test_a_missing_own_file_is_reported_at_the_line_that_names_it(tmp_path: Path) -> None:
    config = in_two_files(tmp_path, "")
    (tmp_path / "own.toml").unlink()
    with pytest.raises(ConfigError) as caught:
        load(config)
    assert caught.value.faults == [
        f"line 11: node.own_file: {tmp_path / 'own.toml'}: No such file or directory"
    ]


def test_both_files_are_merged_even_if_the_result_is_invalid(tmp_path: Path) -> None:
    stated = read_merged_document(in_two_files(tmp_path, 'node.name = "lb-2"\nzzz = 1'))
    assert (stated["node"]["name"], stated["cluster"]["name"], stated["zzz"]) == ("lb-2", "shop", 1)
