"""Writes and splits `host:port`, where an IPv6 address stands in brackets (RFC 3986 3.2.2).

Checks nothing; `model.Address.parse` does. Imports no other module of meshlb: every command needs
this.
"""

import re


def in_brackets(host: str) -> str:
    """Return `host` as it is written in a URL, or in front of a port."""
    return f"[{host}]" if ":" in host and not host.startswith("[") else host


def split_port(text: str) -> tuple[str, str]:
    """Split `text` into the host, without brackets, and the port, which may be empty."""
    match = re.fullmatch(r"\[([^\]]*)\](?::(.*))?", text, re.DOTALL)
    if match is not None:
        return match[1], match[2] or ""
    host, colon, port = text.rpartition(":")
    return (host, port) if colon else (text, "")
