"""The check for a downgrade finds the syntax of TOML 1.1, which 0.10.0 refuses."""

import tomllib
from pathlib import Path

import pytest

from meshlb.config.toml_1_1 import uses_of_toml_1_1
from meshlb.node.upgrade.obstacles import check_release

LINES_BY_TEXT = {
    "a = { b = 1,\n c = 2 }": [1],
    "a = [\n{ b = 1 # }\n}]": [2],
    'z = """\n"""\na = { b = 1, }': [3],
    'a = "\\e"': [1],
    '"\\x41" = 1': [1],
    'a = """\\\\\\x41"""': [1],
    "a = { b = [\n1, # {\n{ c = 2 },\n] }\n[[d]]\n": [],
    'a = { b = """\n,}""" }': [],
    'a = \'\\e\\x41\'\nb = "\\\\e\\\\x" # "\\e"': [],
}


@pytest.mark.parametrize(("text", "lines"), LINES_BY_TEXT.items())
def test_only_the_new_syntax_is_found(text: str, lines: list[int]) -> None:
    assert tomllib.loads(text)
    assert [line for line, _ in uses_of_toml_1_1(text)] == lines


async def test_the_check_for_a_downgrade_names_each_file_and_line(tmp_path: Path) -> None:
    config, own, included = (tmp_path / f"{name}.toml" for name in ("node", "own", "pools"))
    listener = '[[listener]]\nname = "web"\nbind = "127.0.0.1:8080"\npool = "app"\n'
    config.write_text(f'include = ["pools.toml"]\nnode = {{ own_file = "own.toml", }}\n{listener}')
    own.write_text('[node]\nname = "\\x61"')
    included.write_text('[pool.app]\n\nbackend = [{ name = "a",\naddress = "127.0.0.1:80" }]')
    faults = (await check_release(config, "0.10.0")).faults
    places = {fault.partition(": meshlb 0.10.0 does not read TOML 1.1; ")[0] for fault in faults}
    assert places == {f"{config}, line 2", f"{own}, line 2", f"{included}, line 3"}
