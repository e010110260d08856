"""HAProxy's `show table`: any text is a table or one printable error, and any key is read back.

Input: the text of a file, which also serves as a key.
"""

from collections.abc import Iterator

from meshlb.migration.haproxy.table_dump import TableDumpError, parse_table

HEAD = "# table: app, type: string, size:1024, used:1\n"
SERVERS = "1\n# be_id be_name srv_id srv_name\n3 app 7 s1 10.0.0.1 2 0 1 1 5 1 0 2 0 0 0 0 - 80\n\n"
WORDS = ("# table: ", " key=", " server_id=", " server_key=", " server_name=", "\\x")
ESCAPES = dict(zip(b" \\=\t\n\r\x1b", " \\=tnre", strict=True))


def as_haproxy_shows(key: bytes) -> str:
    return "".join(
        f"\\{ESCAPES[byte]}"
        if byte in ESCAPES
        else chr(byte)
        if 32 < byte < 127
        else f"\\x{byte:02X}"
        for byte in key
    )


def check(given: bytes) -> None:
    try:
        table = parse_table(given.decode(errors="replace"))
        shown = [*table.server_names.values(), *(e.server + e.server_id for e in table.entries)]
    except TableDumpError as error:
        shown = [str(error)]
    assert all(map(str.isprintable, shown))
    table = parse_table(f"{HEAD}0x1: key={as_haproxy_shows(given)} use=0 exp=5 server_id=7\n")
    assert table.entries == [(given, "", "7", 5)] * bool(given)


def seeds() -> Iterator[bytes]:
    for key in ("10.0.0.1", "::ffff:10.0.0.1", r"a\ b\=\xC3\\"):
        for rest in ("", " server_name=s1", " server_key=-", " conn_rate(3000)=1 server_key=s1"):
            yield f"{SERVERS}{HEAD}0x55e0: key={key} use=0 exp=9 server_id=7{rest}\n\n".encode()
