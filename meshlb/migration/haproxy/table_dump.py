"""Parses the output of HAProxy's `show table`, and of `show servers state` in the same text.

`meshlb restore --haproxy-table` uses it. Errors never quote a line, because keys are session ids.
"""

import re
from dataclasses import field
from typing import Final, NamedTuple

from meshlb.records import dataclass

KEY_BYTES_MAX: Final = 16_384
"""The size of HAProxy's default buffer, which no key exceeds. A line with a longer key is
malformed.
"""

_TABLE_HEADER: Final = re.compile(r"# table: ([!-~]+), type: (\w+), size: ?\d+, used: ?(\d{1,10})")
"""Matches the first line of a table, and captures its name, key type and number of entries."""
_ENTRY: Final = re.compile(
    r"0x[0-9a-f]+: key=((?:[!-\[\]-~]|\\x[0-9A-Fa-f]{2}|\\[ \\=tnre])*)"
    r" use=\d+ exp=(\d{1,10})((?: [!-<>-~]+=[!-~]+)*)"
)
"""Matches one entry, and captures its escaped key, its `exp`, and its further `NAME=VALUE` pairs.

The parts of the expression cannot overlap, so a bad line is refused in linear time.
"""
_SERVER_STATE: Final = re.compile(r"\d+ \S+ (\d+) ([!-~]+) (\S+)(?: \d+){12}(?: \S+ (\d+))?")
"""Matches a line of `show servers state`, and captures the server's id, name, host and port."""
_ESCAPE: Final = re.compile(rb"\\(?:x(..)|(.))")
_CONTROL_ESCAPES: Final = {b"t": b"\t", b"n": b"\n", b"r": b"\r", b"e": b"\x1b"}

_HOW_TO_SAVE: Final = "save the output of `show servers state BACKEND; show table TABLE`"


class TableDumpError(Exception):
    """The text is not a valid dump of exactly one stick table."""


class TableEntry(NamedTuple):
    """A stick-table entry that binds a key to a server."""

    key: bytes
    server: str
    """The server's name, or with `srvkey addr` its address; empty if HAProxy shows only the id."""
    server_id: str
    remaining_ms: int
    """The time until the entry expires; 0 in a table without `expire`."""


@dataclass(slots=True)
class TableDump:
    """One stick table, without the entries that have no server, such as those that count requests.

    Attributes:
        missing_entries: how many more entries the table's first line announces than the text has.
        server_names: the name for each server id; empty if several backends disagree.
        addresses: `HOST:PORT` for each server name; also empty if backends disagree.
    """

    name: str = ""
    missing_entries: int = 0
    entries: list[TableEntry] = field(default_factory=list)
    server_names: dict[str, str] = field(default_factory=dict)
    addresses: dict[str, str] = field(default_factory=dict)


def parse_table(text: str) -> TableDump:
    """Return the table in `text`, which may have prompts and commands around it.

    Raises:
        TableDumpError: the text is not a valid dump of exactly one table.
    """
    table = TableDump()
    follows_entry = False
    for line_number, raw_line in enumerate(text.split("\n"), 1):
        line = raw_line.strip().lstrip("> ")  # `> ` is the prompt of HAProxy's runtime API.
        if (entry := _ENTRY.fullmatch(line)) and table.name:
            _add_entry(table, entry, line_number)
        elif header := _TABLE_HEADER.fullmatch(line):
            if table.name:
                raise TableDumpError(f"line {line_number}: expected only one table; {_HOW_TO_SAVE}")
            if header[2] == "binary":
                raise TableDumpError("expected addresses or texts as keys, but they are binary")
            table.name = header[1]
            table.missing_entries = int(header[3])  # `_add_entry` counts this down.
        elif server := _SERVER_STATE.match(line):
            _add_server(table, *server.groups(""))
        elif "insufficient privileges" in line:
            raise TableDumpError("HAProxy hid the entries; use a socket with `level operator`")
        elif table.name and (line.startswith("0x") or (line and follows_entry)):
            raise TableDumpError(
                f"line {line_number}: expected a whole entry on one line; {_HOW_TO_SAVE}"
            )
        follows_entry = entry is not None

    if not table.name:
        raise TableDumpError(f"expected a line that begins with `# table:`; {_HOW_TO_SAVE}")
    # The last entry has no line end, so it may be cut off, and half of a server's name may be the
    # name of another.
    if table.missing_entries > 0 and follows_entry:
        raise TableDumpError("the file ends in the middle of the table; save it again")
    if table.missing_entries > 0 and not table.entries:
        raise TableDumpError(f"expected the table's entries after its header; {_HOW_TO_SAVE}")
    return table


def _add_server(table: TableDump, server_id: str, name: str, host: str, port: str) -> None:
    address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    if table.server_names.setdefault(server_id, name) != name:
        table.server_names[server_id] = ""
    if table.addresses.setdefault(name, address) != address:
        table.addresses[name] = ""


def _add_entry(table: TableDump, entry: re.Match[str], line_number: int) -> None:
    key = _ESCAPE.sub(_unescape, entry[1].encode())
    fields = dict(pair.split("=", 1) for pair in entry[3].split())
    if len(key) > KEY_BYTES_MAX:
        raise TableDumpError(f"line {line_number}: expected a key of at most {KEY_BYTES_MAX} bytes")
    if "server_id" not in fields:
        raise TableDumpError(
            f"line {line_number}: expected `server_id`; save the table of `stick on`"
        )
    table.missing_entries -= 1
    # HAProxy 2.4 renamed `server_name` to `server_key`. It shows `-`, and the id 0, for no server.
    server = fields.get("server_key") or fields.get("server_name", "-")
    server = "" if server == "-" else server
    if key and (server or fields["server_id"] != "0"):
        table.entries.append(TableEntry(key, server, fields["server_id"], int(entry[2])))


def _unescape(escape: re.Match[bytes]) -> bytes:
    return bytes([int(escape[1], 16)]) if escape[1] else _CONTROL_ESCAPES.get(escape[2], escape[2])
