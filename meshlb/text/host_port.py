"""Formats and splits `host:port`, where an IPv6 address is in brackets (RFC 3986 3.2.2).

It also converts international host names to ASCII. Other validation is left to
`model.Address.parse`. This module imports no other part of meshlb, because every command loads it.
"""

__lazy_modules__ = ["idna"]

import re

import idna


def in_brackets(host: str) -> str:
    """Return `host` with brackets if it is an IPv6 address, as in a URL or before a port."""
    return f"[{host}]" if ":" in host and not host.startswith("[") else host


def split_port(text: str) -> tuple[str, str]:
    """Split `text` into the host, without brackets, and the port, which may be empty."""
    match = re.fullmatch(r"\[([^\]]*)\](?::(.*))?", text, re.DOTALL)
    if match is not None:
        return match[1], match[2] or ""
    host, colon, port = text.rpartition(":")
    return (host, port) if colon else (text, "")


def with_scheme(text: str, scheme: str) -> str:
    """Return `text` as a URL: with `scheme` in front, unless it has its own."""
    return text if "://" in text else f"{scheme}://{text}"


def in_ascii(text: str) -> str:
    """Return `text` with its host as browsers send it: `bücher.example` as `xn--bcher-kva.example`.

    `text` is a host or a pattern of hosts, with or without a scheme, a port and a path.

    Raises:
        ValueError: a label has no such form (UTS 46); the message names it.
    """
    if text.isascii():
        return text
    scheme = next((prefix for prefix in ("http://", "https://") if text.startswith(prefix)), "")
    authority, slash, path = text.removeprefix(scheme).partition("/")
    return scheme + re.sub(r"[^.:]+", lambda label: _punycode(label[0]), authority) + slash + path


def _punycode(label: str) -> str:
    # Non-ASCII digits stay unchanged: converted, they could turn into a port or an IP address.
    if label.isascii() or label.isdigit():
        return label
    try:  # Python's own codec follows an earlier standard, which turns `ß` into `ss`.
        return idna.encode(label, uts46=True).decode()
    except UnicodeError:
        raise ValueError(
            f"expected letters, digits and hyphens in a label that is not ASCII, but found"
            f" {label!r}; write it as browsers send it, with `xn--`"
        ) from None
