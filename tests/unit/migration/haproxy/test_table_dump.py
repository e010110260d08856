"""`show servers state` names the servers of a table; the tests of `restore` have the entries."""

from meshlb.migration.haproxy.table_dump import parse_table
from tests.fuzz.tables import SERVERS

TABLE = "# table: app, type: ip, size:1024, used:0\n"


def test_an_id_that_two_backends_use_names_no_server() -> None:
    table = parse_table(SERVERS + SERVERS.replace("s1", "x") + SERVERS + TABLE)
    assert table.server_names == {"7": ""}


def test_a_name_that_two_backends_use_has_no_address() -> None:
    table = parse_table(SERVERS + SERVERS.replace("- 80", "- 81") + TABLE)
    assert table.addresses == {"s1": ""}
