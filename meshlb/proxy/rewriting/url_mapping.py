"""Maps URLs between a site and a backend that does not know the prefix below which it is served.

Below `/wiki`, the backend's `Location: /login` becomes `/wiki/login`. A URL that is already below
the prefix stays, because some applications respect `X-Forwarded-Prefix`; so does a relative one.
Page content is not examined, and `cookie_paths` maps the paths of cookies.
"""

import re
from collections.abc import Callable, Sequence
from typing import Final

from meshlb.records import dataclass

_WHOLE: Final = re.compile(rb"\A([ \t]*+)([^ \t]++)")

_references: Final = {
    b"location": _WHOLE,
    b"content-location": _WHOLE,
    b"link": re.compile(rb"(<)([^<>]++)"),
    b"refresh": re.compile(
        rb"\A([^;,]*+[;,][ \t]*+(?:(?i:url)[ \t]*+=[ \t]*+)?+[\"']?+)([^\"' \t]++)"
    ),
}
"""The pattern for each field, which matches the text before a URL and the URL itself."""

_cookie_domain = re.compile(rb"(;[ \t]*+(?i:domain)[ \t]*+=[ \t]*+)\.?([^; \t]++)")

_names_place = re.compile(rb"(?:^|\n)(?i:set-cookie|%b):" % b"|".join(_references)).search

_tags = re.compile(rb"\([^()]*+\)|<([^<>]++)>")
"""Finds the resources that an `If` field names before the conditions in parentheses."""

_path_end = re.compile(rb"[?#]")

_read_site = re.compile(rb"(?:(?i:https?):)?//([^/?#]*+)").match


@dataclass
class SiteMap:
    """Maps the URLs that a backend sends to those that clients can use on the requested site."""

    prefix: bytes
    """The prefix, such as `/wiki`, below which clients see the backend; it does not know that."""
    host: bytes
    """The host that the client has requested, perhaps with a port."""
    own: Sequence[bytes]
    """The names that the backend may use for itself, at which clients cannot reach it."""
    there: tuple[bytes, ...] = ()
    """Path prefixes, such as `/wiki/`, that show that a URL needs no further prefix."""
    only_own: bool = False
    """Whether only URLs with one of the backend's `own` names are mapped."""

    def map_lines(self, lines: bytes) -> bytes:
        """Return the field lines of a response, each with its CRLF, with the URLs mapped."""
        if _names_place(lines) is None:
            return lines

        def place(match: re.Match[bytes]) -> bytes:
            return match[1] + self.map_reference(match[2])

        def domain(match: re.Match[bytes]) -> bytes:
            is_own = match[2].lower() in [_name(each).lower() for each in self.own]
            return match[1] + _name(self.host) if is_own else match[0]

        placed = []
        for line in lines.split(b"\r\n")[:-1]:
            name, _, value = line.partition(b":")
            reference = _references.get(name.lower())
            if reference is not None:
                line = b"%b:%b" % (name, reference.sub(place, value))
            elif name.lower() == b"set-cookie":
                line = b"%b:%b" % (name, _cookie_domain.sub(domain, value))
            placed.append(line + b"\r\n")
        return b"".join(placed)

    def map_reference(self, reference: bytes) -> bytes:
        """Return a path or URL of the site as clients know it, and any other one unchanged."""
        rest = reference
        site = b""
        stated = _read_site(reference)
        is_own = stated is not None and _plain(stated[1]) in [_plain(each) for each in self.own]
        if self.only_own and not is_own:
            return reference
        if stated is not None:
            if _plain(stated[1]) == _plain(self.host):
                site = stated[0]
            elif not is_own:
                return reference
            rest = reference[stated.end() :] or b"/"
        path = _path_end.split(rest, 1)[0]
        if path.startswith(b"/") and not (path + b"/").startswith(self.there or (b"\0",)):
            site += self.prefix
        return site + rest


def destined(lines: bytes, *, host: bytes, within: Callable[[bytes], bytes | None]) -> bytes:
    """Map the URLs in a WebDAV request's Destination and If `lines` to the backend's paths.

    A Destination that belongs to another backend of the same site is removed: without it, the
    request is refused, and nothing is written to a wrong place (RFC 4918 10.3).

    Args:
        lines: each with its CRLF.
        host: the host that the client has requested, perhaps with a port.
        within: returns a path as the backend knows it, or None if it is not the backend's.
    """

    def place(reference: bytes) -> bytes | None:
        stated = _read_site(reference)
        if stated is None:
            return within(reference)
        if _plain(stated[1]) != _plain(host):
            return reference
        path = within(reference[stated.end() :] or b"/")
        return None if path is None else stated[0] + path

    def place_tag(match: re.Match[bytes]) -> bytes:
        reference = match[1]
        return match[0] if reference is None else b"<%b>" % (place(reference) or reference)

    placed = []
    for line in lines.split(b"\r\n")[:-1]:
        name, _, value = line.partition(b":")
        if name.lower() == b"destination":
            there = place(value.strip(b" \t"))
            if there is None:
                continue
            line = b"%b: %b" % (name, there)
        elif name.lower() == b"if":
            line = b"%b:%b" % (name, _tags.sub(place_tag, value))
        placed.append(line + b"\r\n")
    return b"".join(placed)


def stated_prefix(value: bytes) -> bytes:
    """Return the path that proxies have stripped, according to `X-Forwarded-Prefix`."""
    parts = [part.strip(b" \t/") for part in value.split(b",")]
    return b"".join([b"/" + part for part in parts if part])


def _plain(authority: bytes) -> bytes:
    """Return a host with its port, in lower case and without a default port."""
    return authority.lower().removesuffix(b":80").removesuffix(b":443")


def _name(authority: bytes) -> bytes:
    name, colon, _ = authority.rpartition(b":")
    return name if colon and not authority.endswith(b"]") else authority
