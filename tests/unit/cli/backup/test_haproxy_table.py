"""The output of `show table` is read as people save it, and a damaged one is refused."""

from io import BytesIO

import pytest
from click import ClickException

from meshlb.cli.backup.haproxy_table import FILE_BYTES_MAX, read_table
from meshlb.migration.haproxy.table_dump import KEY_BYTES_MAX
from tests.fuzz.tables import SERVERS

HEAD = "# table: app, type: string, size:1024, used:4\n"
ENTRIES = r"""0x1: key=secret\=\ \xC3 use=0 exp=5 shard=0 server_id=1 server_key=s12
0x2: key=b use=1 exp=0 server_id=2 conn_rate(3000)=1 server_name=s2
0x3: key=counted use=0 exp=7 server_id=0 server_key=-
0x4: key=c use=0 exp=7 server_id=7
"""
TABLE = HEAD + ENTRIES


@pytest.mark.parametrize(
    "saved",
    [
        f"{SERVERS}{TABLE}".strip().encode(),
        f"{TABLE}\n{SERVERS}".replace("\n", " \r\n  ").encode("utf-8-sig"),
        f"$ socat - admin.sock\nprompt\n> {SERVERS}> {TABLE}\n> quit\n$ ".encode(),
    ],
    ids=["no-last-newline", "indented", "terminal"],
)
def test_a_table_is_read_however_it_was_saved(saved: bytes) -> None:
    table = read_table(BytesIO(saved), "file")
    assert (table.name, table.missing_entries, table.server_names) == ("app", 0, {"7": "s1"})
    assert table.addresses == {"s1": "10.0.0.1:80"}
    assert table.entries == [
        (b"secret= \xc3", "s12", "1", 5),
        (b"b", "s2", "2", 0),
        (b"c", "", "7", 7),
    ]


FAULTS = {
    "begins with `# table:`": "No such table\n",
    "entries after its header": HEAD,
    "line 6: expected only one table": TABLE * 2,
    "level operator": f"{HEAD}# contents not dumped due to insufficient privileges\n",
    "binary": TABLE.replace("string", "binary"),
    "ends in the middle": TABLE[: TABLE.index("s12") + 2],
    "line 3: expected a whole entry": TABLE.replace("s12", "s1\n2"),
    "line 2: expected a whole entry": TABLE.replace("xC3", "xZ"),
    "line 2: expected `server_id`": TABLE.replace("server_id", "gpc0"),
    "line 2: expected a key of at most": TABLE.replace("secret", "x" * KEY_BYTES_MAX),
    "line 2: not valid UTF-8": TABLE.replace("secret", "\xff"),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_an_error_names_the_fault_but_no_key(fault: str) -> None:
    with pytest.raises(ClickException, match=fault) as raised:
        read_table(BytesIO(FAULTS[fault].encode("latin-1")), "file")
    assert "secret" not in raised.value.message


def test_a_file_beyond_the_limit_is_refused() -> None:
    with pytest.raises(ClickException, match="one file for each server"):
        read_table(BytesIO(bytes(FILE_BYTES_MAX + 1)), "file")
