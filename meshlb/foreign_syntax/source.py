"""Reads the files of other proxies as text, and detects which proxy they were written for.

Only regular files and standard input are read, because an `include` can name anything, such as a
pipe or a device.
"""

import enum
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from meshlb.errors import MeshlbError
from meshlb.records import dataclass
from meshlb.text.saved_files import text_of

FILE_BYTES_MAX: Final = 32 << 20
"""The largest file that is read. Ten thousand Ingress objects have some twenty million bytes."""

TEXT_SHOWN_MAX: Final = 100
"""The most characters of the imported file that a message quotes."""

LINE_SHOWN_MAX: Final = 5_000
"""The most characters in a line of an error message, which has to hold the name of a file."""

STDIN: Final = Path("-")


class SourceKind(enum.StrEnum):
    """The proxy for which a file was written."""

    HAPROXY = "haproxy"
    NGINX = "nginx"
    INGRESS = "ingress"
    KEEPALIVED = "keepalived"
    SQUID = "squid"


def printable(text: str, length_max: int = TEXT_SHOWN_MAX) -> str:
    """Return `text` as one line of at most `length_max` characters, without control characters."""
    cleaned = "".join(character if character.isprintable() else " " for character in text)
    cleaned = " ".join(cleaned.split())
    return cleaned if len(cleaned) <= length_max else cleaned[: length_max - 1] + "…"


class UnreadableError(MeshlbError):
    """A file cannot be converted; the message says where and why."""

    def __init__(self, message: str) -> None:
        super().__init__("\n".join(printable(line, LINE_SHOWN_MAX) for line in message.split("\n")))


@dataclass(frozen=True, slots=True, order=True)
class SourceLine:
    """A position in a file, whose name is spelt as the user gave it."""

    file: str
    line: int

    def __str__(self) -> str:
        return f"{self.file}:{self.line}"


def copies_of(name: str, directory: Path) -> Iterator[Path]:
    """Return the paths in `directory` at which a copy of the file `name` may be.

    A configuration that was copied from another machine still has that machine's absolute paths.
    For `/config/nginx/proxy.conf` the candidates are `nginx/proxy.conf` and `proxy.conf`. A
    relative name has no candidates.
    """
    path = Path(name)
    parts = path.parts[2:] if path.is_absolute() else ()  # Skip the root and the top folder.
    return (directory.joinpath(*parts[n:]) for n in range(len(parts)))


def read_text(path: Path) -> str:
    """Return the text of a file, or of standard input for `-`, with uniform line endings.

    Raises:
        UnreadableError: the file does not exist, is not a regular one, is too large, or is not
            UTF-8.
    """
    try:
        if path == STDIN:
            content = sys.stdin.buffer.read(FILE_BYTES_MAX + 1)
        elif path.exists() and not path.is_file():
            raise UnreadableError(f"{path}: expected a regular file")
        else:
            with path.open("rb") as file:
                content = file.read(FILE_BYTES_MAX + 1)
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        raise UnreadableError(f"{path}: {reason}") from None
    if len(content) > FILE_BYTES_MAX:
        raise UnreadableError(
            f"{path}: is larger than {FILE_BYTES_MAX >> 20} MiB; import it in parts"
        )
    try:
        return re.sub(r"\r\n?", "\n", text_of(path, content))
    except ValueError as error:
        raise UnreadableError(str(error)) from None


# Lines that are typical of each kind of file.
_KUBERNETES_LINE: Final = re.compile(
    r"""^[ \t{-]*["']?(?:apiVersion|kind)["']?[ \t]*:""", re.MULTILINE
)
_KEEPALIVED_LINE: Final = re.compile(
    r"^[ \t]*(?:vrrp_(?:instance|script|sync_group)|virtual_server(?:_group)?)[ \t]+[^\s;]",
    re.MULTILINE,
)
_HAPROXY_LINE: Final = re.compile(
    r"^[ \t]*(?:global|defaults|frontend|backend|listen)(?:[ \t]+[^\s;{}]+)*[ \t]*(?:#.*)?$",
    re.MULTILINE,
)
_SQUID_LINE: Final = re.compile(
    r"^[ \t]*(?:https?_port|http_access|cache_peer)[ \t]+[^\s;]+(?:\s|$)", re.MULTILINE
)
_NGINX_LINE: Final = re.compile(r"^[^#\n]*;[ \t}]*(?:#.*)?$", re.MULTILINE)


def kind_of(text: str) -> SourceKind | None:
    """Return the proxy for which a text was written; None if it has no typical line."""
    if _KUBERNETES_LINE.search(text):
        return SourceKind.INGRESS
    if _KEEPALIVED_LINE.search(text):
        return SourceKind.KEEPALIVED
    if _HAPROXY_LINE.search(text):
        return SourceKind.HAPROXY
    if _SQUID_LINE.search(text):
        return SourceKind.SQUID
    return SourceKind.NGINX if _NGINX_LINE.search(text) else None
