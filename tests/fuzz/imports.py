"""A file of another proxy, whatever is in it, becomes a good configuration, or one error says why.

Input: a byte that picks the proxy, then the text of the file.
"""

import re
from collections.abc import Callable, Iterator
from pathlib import Path, PurePath

from meshlb.config.loader import parse
from meshlb.foreign_syntax.source import SourceKind, UnreadableError
from meshlb.migration.convert import Conversion, convert_text
from tests.unit.migration.samples import VIRTUAL_SERVER, VRRP_INSTANCE
from tests.unit.migration.squid.samples import OFFICE

PUBLISHED = Path(__file__).parents[1] / "unit" / "migration" / "published"
KINDS = tuple(SourceKind)
NOWHERE = Path("/nonexistent")
"""No certificate, and no file that could be included, is there."""

WORDS = (
    "server ",
    "listen ",
    "location ",
    "proxy_pass http://",
    "bind :",
    "use_backend ",
    "acl ",
    " if ",
    "annotations:",
    "rewrite-target: ",
)


def imported(text: str, kind: SourceKind) -> Conversion | str:
    """What a file becomes, or the error."""
    name = str(NOWHERE / "file")
    try:
        return convert_text(text, name, kind, directory=NOWHERE, secrets=PurePath("/secrets"))
    except UnreadableError as error:
        return str(error)


def check(given: bytes, read: Callable[[str, SourceKind], Conversion | str] = imported) -> None:
    """Raises what must not happen. `read` replaces what reads the file."""
    kind = KINDS[given[0] % len(KINDS)] if given else SourceKind.HAPROXY
    text = given[1:].decode("utf-8", errors="replace")
    if "include" in text or (kind is SourceKind.SQUID and re.search("[\"']", text)):
        return  # It could name files of this machine.
    converted = read(text, kind)
    if isinstance(converted, str):
        assert re.match(rf"{NOWHERE}/file(:\d+)?: ", converted), converted
        assert all(line.isprintable() for line in converted.split("\n")), converted
        return
    for line in (*converted.notes.lines(), *converted.text.splitlines()):
        assert line.isprintable(), line
    if "\n[[listener]]" in converted.text:
        parse(converted.text, directory=NOWHERE)


def seeds() -> Iterator[bytes]:
    for number, kind in enumerate(KINDS):
        for path in sorted(PUBLISHED.glob(f"{kind.value}/*")):
            yield bytes([number]) + path.read_bytes()
    yield bytes([KINDS.index(SourceKind.SQUID)]) + OFFICE.read_bytes()
    yield (
        bytes([KINDS.index(SourceKind.KEEPALIVED)])
        + (VRRP_INSTANCE + VIRTUAL_SERVER).replace("%s", "").encode()
    )
