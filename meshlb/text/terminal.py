"""Escapes untrusted text, so that it cannot control the operator's terminal.

Backends, clients, name servers and other members supply text that operators read. An escape
sequence in it could change the terminal's title, clipboard or screen (ECMA-48), and bidirectional
marks could reorder a line. This module imports little, because every command loads it.
"""

from typing import Any

WIDTH_IN_A_PIPE = 200
"""The output width when piped: wide enough that `grep` sees unwrapped lines."""


def legible(text: str) -> str:
    """Return `text` as one line, with each unprintable character escaped."""
    if text.isprintable():
        return text
    return "".join(
        [
            character if character.isprintable() else character.encode("unicode_escape").decode()
            for character in text
        ]
    )


def legible_lines(text: str) -> str:
    """Apply `legible` to each line of a text whose line breaks are our own."""
    return "\n".join(map(legible, text.split("\n")))


def legible_json(value: Any) -> Any:
    """Apply `legible` to all strings in a value read from JSON, including its keys."""
    if isinstance(value, str):
        return legible(value)
    if isinstance(value, list):
        return [legible_json(item) for item in value]
    if isinstance(value, dict):
        return {legible(name): legible_json(item) for name, item in value.items()}
    return value
