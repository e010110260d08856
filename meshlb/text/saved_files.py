"""Decodes text files, which are UTF-8 with or without a byte order mark.

This module imports no other part of meshlb, because every command loads it.
"""

from pathlib import Path


def text_of(path: Path, content: bytes) -> str:
    """Decode `content`, which was read from `path`.

    Raises:
        ValueError: it is not valid text; the message names the file and the line.
    """
    try:
        text = content.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        # The offset refers to `error.object`, which lacks the byte order mark.
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ValueError(
            f"{path}, line {line}: not valid UTF-8; save the file in that encoding"
        ) from None
    # UTF-16 without a byte order mark may be valid UTF-8, and would get a misleading error later.
    if "\0" in text:
        line = text.count("\n", 0, text.index("\0")) + 1
        raise ValueError(f"{path}, line {line}: has a NUL byte, as in UTF-16; save it as UTF-8")
    return text
