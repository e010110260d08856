"""Decodes text files that an editor may have saved with a byte order mark, or in UTF-16.

This module imports no other part of meshlb, because every command loads it.
"""

import codecs
from pathlib import Path


def text_of(path: Path, content: bytes) -> str:
    """Decode `content`, which was read from `path`, as UTF-8 or UTF-16.

    Raises:
        ValueError: it is not valid text; the message names the file and the line.
    """
    try:
        # Some editors begin a file with a byte order mark, and some then go on in UTF-16.
        is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        return content.decode("utf-16" if is_utf16 else "utf-8-sig")
    except UnicodeDecodeError as error:
        # The offset refers to `error.object`, which lacks the byte order mark of UTF-8.
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ValueError(
            f"{path}, line {line}: not valid UTF-8; save the file in that encoding"
        ) from None
