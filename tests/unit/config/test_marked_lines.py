"""A line that begins with `#0.11:` is a setting here, and a comment for 0.10.0."""

import tomllib
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tomlkit import string

from meshlb.config import load, parse
from meshlb.config.marked_lines import MARKED_OPTIONS, unmarked
from meshlb.config.releases import UNKNOWN_TO
from meshlb.config.table_digests import table_digests
from meshlb.errors import ConfigError
from meshlb.node.upgrade.obstacles import check_release
from tests.unit.config.samples import MINIMAL

LINE = 'client_header = "Forwarded"'
PROXIES = 'trusted_proxies = ["10.0.0.1"]'


def with_line(line: str) -> str:
    return MINIMAL.replace('pool = "app"', f'pool = "app"\n{PROXIES}\n{line}', 1)


@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
@pytest.mark.parametrize(
    "line", [f"#0.11: {LINE}", f"\t #0.11:{LINE} # the CDN's", f"# it's new\n#0.11: {LINE}"]
)
def test_a_marked_line_is_a_setting(line: str, line_end: str) -> None:
    settings = parse(with_line(line).replace("\n", line_end), directory=Path())
    assert settings.listeners[0].client_header == "Forwarded"


@pytest.mark.parametrize("line", [f"# #0.11: {LINE}", f"##0.11: {LINE}", "http2 = true #0.11: x"])
def test_a_mark_that_does_not_begin_its_line_is_a_comment(line: str) -> None:
    assert unmarked(line) == line


@given(
    st.lists(st.sampled_from(["\n", f"#0.11: {LINE}", '"', "'", '"""', "\\", "#"])).map("".join),
    st.booleans(),
)
def test_a_mark_within_a_string_stays_text(value: str, is_literal: bool) -> None:
    quoted = string(value, multiline=True, literal=is_literal and "'''" not in value).as_string()
    text = f"text = {quoted}\n"
    expected = {**tomllib.loads(text), "client_header": "Forwarded"}
    assert tomllib.loads(unmarked(f"{text}#0.11: {LINE}")) == expected


@pytest.mark.parametrize(
    ("line", "fault"),
    [
        ('#0.11: dns_command = "/bin/sh"', "line 7: after `#0.11:`, expected"),
        ('#0.11: client_haeder = "Forwarded"', "line 7: after `#0.11:`, expected"),
        ('#0.11: client_header = "Via"', "line 7: listener[0].client_header"),
        ("#0.11: client_header = Forwarded", "line 7: not valid TOML"),
    ],
)
def test_a_wrong_marked_line_is_an_error_with_its_number(line, fault, tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        load(tmp_path / "node.toml", with_line(line).encode())
    assert caught.value.faults[0].startswith(fault)


def test_exactly_the_options_that_0_10_0_lacks_can_be_marked() -> None:
    assert {*MARKED_OPTIONS} == {option.rpartition(".")[2] for option in UNKNOWN_TO["0.10.0"]}


def test_nodes_compare_a_marked_line_like_a_plain_one() -> None:
    marked, plain, without = (
        table_digests(with_line(line).encode(), {}) for line in (f"#0.11: {LINE}", LINE, "")
    )
    assert marked == plain != without


async def test_the_check_for_a_downgrade_accepts_only_the_marked_line(tmp_path: Path) -> None:
    config, own = tmp_path / "node.toml", tmp_path / "own.toml"
    config.write_text(f'[node]\nown_file = "own.toml"\n{with_line("")}')
    own.write_text(f'[[listener]]\nname = "web"\n{LINE}')
    (fault,) = (await check_release(config, "0.10.0")).faults
    assert fault.startswith(f"{own}, line 3: ")
    assert "write `#0.11: ` before its line" in fault

    own.write_text(f'[[listener]]\nname = "web"\n#0.11: {LINE}')
    assert not (await check_release(config, "0.10.0")).faults
    assert load(config).listeners[0].client_header == "Forwarded"
