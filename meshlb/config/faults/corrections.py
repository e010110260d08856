"""Proposes corrections for values of a wrong type or notation.

For example, `"30 seconds"` becomes `"30s"`, and `"yes"` becomes `true`. A correction is proposed
only if the option accepts it, and must never be proposed for a secret.
"""

import contextlib
import ipaddress
import re
import tomllib
import unicodedata
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from meshlb.config import paths
from meshlb.config.schema import Table
from meshlb.config.values.kinds import SECRET, ValueKind, show_size
from meshlb.text.host_port import split_port

BOOLEAN_WORDS: Final = {
    "true": True,
    "yes": True,
    "on": True,
    "1": True,
    "false": False,
    "no": False,
    "off": False,
    "0": False,
}

FOREIGN_UNITS: Final = {
    "msec": "ms",
    "sec": "s",
    "secs": "s",
    "second": "s",
    "seconds": "s",
    "min": "m",
    "mins": "m",
    "minute": "m",
    "minutes": "m",
    "hour": "h",
    "hours": "h",
    "day": "d",
    "days": "d",
    "k": "KiB",
    "kb": "KiB",
    "kib": "KiB",
    "mb": "MiB",
    "mib": "MiB",
    "g": "GiB",
    "gb": "GiB",
    "gib": "GiB",
}
"""Maps units as other programs write them to meshlb's units."""

_NUMBER_AND_UNIT: Final = re.compile(r"([0-9.]+)\s*([A-Za-z]*)", re.ASCII)

_BARE_KEY: Final = re.compile(r"\s*([\w.-]+)\s*=", re.ASCII)

_UNQUOTED_ASSIGNMENT: Final = re.compile(
    r"\s*([\w.-]+)\s*=\s*([^\s\"'\[{#][^\"'#]*?)\s*(#.*)?", re.ASCII
)
"""Matches a line whose value lacks its quotes; the groups are key, value and comment."""


def corrected(kind: ValueKind, raw: Any, *, is_list: bool) -> Any:
    """Return a value that the option accepts and that `raw` most likely means, or None."""
    for candidate in _candidates(raw, is_list=is_list):
        try:
            for value in candidate if is_list else [candidate]:
                kind.read(value, Path())
        except ValueError, TypeError:
            continue
        return candidate
    return None


def with_wildcard(kind: ValueKind, raw: Any) -> str:
    """Return `0.0.0.0:80` for `:80` or `*:80`, which is how other proxies write it.

    Return an empty string for any other value.
    """
    host, port = split_port(str(raw))
    if host not in ("", "*"):
        return ""
    return corrected(kind, f"0.0.0.0:{port}", is_list=False) or ""


def in_milliseconds(kind: ValueKind, raw: Any) -> str:
    """Return `5000ms` for a duration of `5000`, as HAProxy reads it; empty for any other value.

    A number below 100 is far more likely to mean seconds.
    """
    if re.fullmatch(r"[1-9][0-9]{2,}", str(raw)) is None:
        return ""
    # An option that takes any text would accept the unit too.
    if corrected(kind, str(raw), is_list=False) == str(raw):
        return ""
    return corrected(kind, f"{raw}ms", is_list=False) or ""


def as_table(table: type[Table], raw: Any, *, name: str) -> str:
    """Guess the inline table that the string `raw` stands for; empty if that is not possible.

    For a backend, "10.0.0.7:80" becomes `{ name = NAME, address = "10.0.0.7:80" }`.
    """
    options: dict[str, str] = {}
    # `raw` can fill only one required option; `unused_text` becomes None once it has done so.
    unused_text = raw if isinstance(raw, str) else None
    for key, field in table.model_fields.items():
        if not field.is_required():
            continue
        kind = paths.option(field)
        if key == "name" and isinstance(kind, ValueKind):
            options["name"] = f'"{name}"'
        elif unused_text is not None and isinstance(kind, ValueKind) and paths.is_many(field) == "":
            if kind is SECRET or corrected(kind, unused_text, is_list=False) is None:
                return ""
            options[paths.toml_key(key, field)] = f'"{corrected(kind, unused_text, is_list=False)}"'
            unused_text = None
        else:
            return ""
    if unused_text is not None or not options:
        return ""
    return f"{{ {', '.join(f'{key} = {value}' for key, value in options.items())} }}"


def _candidates(raw: Any, *, is_list: bool) -> Iterator[Any]:
    """Yield values that `raw` may stand for; `is_list` says whether the option takes a list."""
    if is_list:
        if not isinstance(raw, (list, dict)):
            yield [raw]
            yield from ([each] for each in _spellings(raw))
        return
    if isinstance(raw, list) and len(raw) == 1:
        yield raw[0]
    elif not isinstance(raw, (list, dict)):
        yield from _spellings(raw)


def _spellings(raw: Any) -> Iterator[Any]:
    """Yield other spellings of `raw`: as text, number or flag, or in another case or unit."""
    text = str(raw).strip()
    word = text.lower()
    yield word if isinstance(raw, bool) else text
    yield word
    yield text.upper()
    if word in BOOLEAN_WORDS:
        yield BOOLEAN_WORDS[word]
    if "/" in text:
        yield from _without_host_bits(text)
    if text.isascii() and text.isdecimal():
        yield int(text)
    if (match := _NUMBER_AND_UNIT.fullmatch(text)) is not None:
        number = match[1]
        unit = match[2].lower()
        if unit:
            yield number + FOREIGN_UNITS.get(unit, unit)
            if unit == "m":  # Tried as minutes above; it may also mean megabytes.
                yield number + "MiB"
        else:
            yield number + "s"
            yield from _sizes(number)


def _without_host_bits(text: str) -> Iterator[str]:
    with contextlib.suppress(ValueError):
        yield str(ipaddress.ip_network(text, strict=False))


def _sizes(number: str) -> Iterator[str]:
    """Yield sizes for a number without a unit: in bytes if possible, else in larger units."""
    if number.isdecimal():
        yield show_size(int(number))
        yield number + "KiB"
        yield number + "MiB"


def explain_syntax(error: tomllib.TOMLDecodeError) -> str:
    """Return the fault of a text that is not valid TOML: its line, and a correction if possible.

    Values are not repeated, as one may be a secret.
    """
    line = error.doc.split("\n")[error.lineno - 1]
    fault = f"line {error.lineno}: not valid TOML: {error.msg} at column {error.colno}"
    hint = _syntax_hint(line, line[error.colno - 1 : error.colno], error.msg)
    is_before_first_table = "[" not in error.doc[: error.pos]
    if not hint and is_before_first_table:
        hint = "if this is the file of another proxy, convert it with `meshlb import FILE`"
    return f"{fault}; {hint}" if hint else fault


def _syntax_hint(line: str, character: str, reason: str) -> str:
    """Return advice for a syntax error in `line`; empty if there is none.

    `character` is the one at the error, or empty at the end of the line. `reason` is the message of
    `tomllib`.
    """
    if character and not character.isascii():
        name = unicodedata.name(character, "unknown").lower()
        return f"found a non-ASCII character ({name}); retype it in ASCII"
    if "overwrite" in reason:
        # The error is at the end of the value, so the line may be the rest of a list of secrets.
        key = _BARE_KEY.match(line)
        return f"`{key[1]}` is already set" if key else "this key or table is already set"
    if not character and line.count('"') % 2:
        return "the closing quote is missing"
    unquoted = _UNQUOTED_ASSIGNMENT.fullmatch(line)
    if unquoted is None:
        return ""
    if unquoted[2].lower() in ("true", "false"):
        return f"write {unquoted[1]} = {unquoted[2].lower()}, in lower case"
    return f'strings need quotes: {unquoted[1]} = "…"'
