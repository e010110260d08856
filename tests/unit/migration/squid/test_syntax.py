"""The files that a `squid.conf` names."""

import pytest

from meshlb.foreign_syntax.source import UnreadableError
from meshlb.migration.convert import convert
from tests.unit.migration.importing import listener_of
from tests.unit.migration.squid.samples import ALLOW, OPEN, PORT


def test_lists_and_includes_are_found_next_to_a_copy(tmp_path):
    (tmp_path / "squid.conf").write_text(f"{PORT}include /etc/squid/rules.conf")
    with pytest.raises(UnreadableError, match="it may have access rules"):
        convert(tmp_path / "squid.conf", directory=tmp_path)
    (tmp_path / "rules.conf").write_text("include rules.conf")
    with pytest.raises(UnreadableError, match="is there a loop"):
        convert(tmp_path / "squid.conf", directory=tmp_path)
    (tmp_path / "rules.conf").write_text('acl a dstdomain "/etc/squid/list"\nhttp_access allow A')
    (tmp_path / "list").write_text("# ours\n.a.example # first\n*.b.example\n")
    found = convert(tmp_path / "squid.conf", directory=tmp_path)
    assert listener_of(found)["access"] == [OPEN | {"allow": [".a.example:*"]}]


def test_a_missing_folder_of_includes_closes_the_port_and_an_empty_one_does_not(tmp_path):
    (tmp_path / "squid.conf").write_text(f"{PORT}include conf.d/*.conf{ALLOW}")
    assert "CLOSED NOW: include" in convert(tmp_path / "squid.conf", directory=tmp_path).text
    (tmp_path / "conf.d").mkdir()
    assert "CLOSED NOW" not in convert(tmp_path / "squid.conf", directory=tmp_path).text
