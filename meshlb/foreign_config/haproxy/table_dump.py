"""Parses the output of HAProxy's `show table`, and of `show servers state` in the same text.

`meshlb restore --haproxy-table` uses it. Errors never quote a line, because keys are session ids.
"""

import re
from dataclasses import field
from typing import Final, NamedTuple

from meshlb.records import dataclass

KEY_BYTES_MAX: Final = 16_384
"""HAProxy's default buffer, which no key outgrows. A line with a longer key is malformed."""

_HEAD: Final = re.compile(r"# table: ([!-~]+), type: (\w+), size: ?\d+, used: ?(\d{1,10})")
_ENTRY: Final = re.compile(
    r"0x[0-9a-f]+: key=((?:[!-\[\]-~]|\\x[0-9A-Fa-f]{2}|\\[ \\=tnre])*)"
    r" use=\d+ exp=(\d{1,10})((?: [!-<>-~]+=[!-~]+)*)"
)
"""Matches one entry. Its parts cannot overlap, so a bad line is refused in linear time."""
_SERVER: Final = re.compile(r"\d+ \S+ (\d+) ([!-~]+) (\S+)(?: \d+){12}(?: \S+ (\d+))?")
_ESCAPE: Final = re.compile(rb"\\(?:x(..)|(.))")
_CONTROLS: Final = {b"t": b"\t", b"n": b"\n", b"r": b"\r", b"e": b"\x1b"}

_HOW: Final = "save the output of `show servers state BACKEND; show table TABLE`"


class TableDumpError(Exception):
    """The text is not one whole stick table."""


class TableEntry(NamedTuple):
    """A key that leads to a server."""

    key: bytes
    server: str
    """The server's name, or with `srvkey addr` its address; empty if HAProxy shows only the id."""
    server_id: str
    remaining_ms: int
    """The time until the entry expires; 0 in a table without `expire`."""


@dataclass(slots=True)
class TableDump:
    """One stick table, without the entries that only count requests.

    Attributes:
        missing: how many more entries the head announces than the text has.
        server_names: the name for each server id; empty if several backends disagree.
        addresses: `HOST:PORT` for each server name; also empty if backends disagree.
    """

    name: str = ""
    missing: int = 0
    entries: list[TableEntry] = field(default_factory=list)
    server_names: dict[str, str] = field(default_factory=dict)
    addresses: dict[str, str] = field(default_factory=dict)


def parse_table(text: str) -> TableDump:
    """Return the table in `text`, which may have prompts and commands around it."""
    table = TableDump()
    follows_entry = False
    for number, saved in enumerate(text.split("\n"), 1):
        line = saved.strip().lstrip("> ")
        if (entry := _ENTRY.fullmatch(line)) and table.name:
            _add_entry(table, entry, number)
        elif head := _HEAD.fullmatch(line):
            if table.name:
                raise TableDumpError(f"line {number}: expected only one table; {_HOW}")
            if head[2] == "binary":
                raise TableDumpError("expected addresses or texts as keys, but they are binary")
            table.name, table.missing = head[1], int(head[3])
        elif server := _SERVER.match(line):
            _add_server(table, *server.groups(""))
        elif "insufficient privileges" in line:
            raise TableDumpError("HAProxy hid the entries; use a socket with `level operator`")
        elif table.name and (line.startswith("0x") or (line and follows_entry)):
            raise TableDumpError(f"line {number}: expected a whole entry on one line; {_HOW}")
        follows_entry = entry is not None
    if not table.name:
        raise TableDumpError(f"expected a line that begins with `# table:`; {_HOW}")
    if table.missing > 0 and follows_entry:  # Half of a server's name may be that of another.
        raise TableDumpError("the file ends in the middle of the table; save it again")
    if table.missing > 0 and not table.entries:
        raise TableDumpError(f"expected the table's entries after its header; {_HOW}")
    return table


def _add_server(table: TableDump, server_id: str, name: str, host: str, port: str) -> None:
    address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    if table.server_names.setdefault(server_id, name) != name:
        table.server_names[server_id] = ""
    if table.addresses.setdefault(name, address) != address:
        table.addresses[name] = ""


def _add_entry(table: TableDump, entry: re.Match[str], number: int) -> None:
    key = _ESCAPE.sub(_unescape, entry[1].encode())
    stored = dict(pair.split("=", 1) for pair in entry[3].split())
    if len(key) > KEY_BYTES_MAX:
        raise TableDumpError(f"line {number}: expected a key of at most {KEY_BYTES_MAX} bytes")
    if "server_id" not in stored:
        raise TableDumpError(f"line {number}: expected `server_id`; save the table of `stick on`")
    table.missing -= 1
    server = stored.get("server_key") or stored.get("server_name", "-")  # It was renamed in 2.4.
    server = "" if server == "-" else server
    if key and (server or stored["server_id"] != "0"):
        table.entries.append(TableEntry(key, server, stored["server_id"], int(entry[2])))


def _unescape(escape: re.Match[bytes]) -> bytes:
    return bytes([int(escape[1], 16)]) if escape[1] else _CONTROLS.get(escape[2], escape[2])
