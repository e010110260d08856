"""Maps URLs between a site and a backend that does not know the prefix below which it is served.

Below `/wiki`, the backend's `Location: /login` becomes `/wiki/login`, as with nginx's
`proxy_redirect`. A URL that is already below the prefix is not changed, because some applications
respect `X-Forwarded-Prefix`; neither is a relative URL. Page content is not examined, and
`cookie_paths` maps the paths of cookies.
"""

import re
from collections.abc import Callable, Sequence
from typing import Final

from meshlb.records import dataclass

_ENTIRE_VALUE: Final = re.compile(rb"\A([ \t]*+)([^ \t]++)")
"""Matches a field value that is just a URL: the leading blanks, and the URL."""

_url_patterns: Final = {
    b"location": _ENTIRE_VALUE,
    b"content-location": _ENTIRE_VALUE,
    b"link": re.compile(rb"(<)([^<>]++)"),
    b"refresh": re.compile(
        rb"\A([^;,]*+[;,][ \t]*+(?:(?i:url)[ \t]*+=[ \t]*+)?+[\"']?+)([^\"' \t]++)"
    ),
}
"""The pattern for each header field with URLs; it captures the text before a URL, and the URL."""

_cookie_domain = re.compile(rb"(;[ \t]*+(?i:domain)[ \t]*+=[ \t]*+)\.?([^; \t]++)")

_has_mappable_field = re.compile(rb"(?:^|\n)(?i:set-cookie|%b):" % b"|".join(_url_patterns)).search
"""Finds out quickly whether header lines have a field that may need mapping."""

_resource_tags = re.compile(rb"\([^()]*+\)|<([^<>]++)>")
"""Finds the resource URLs in WebDAV's `If` field, and skips its conditions in parentheses."""

_path_end = re.compile(rb"[?#]")

_match_origin = re.compile(rb"(?:(?i:https?):)?//([^/?#]*+)").match
"""Matches the scheme and the authority at the start of a URL, and captures the authority."""


@dataclass
class UrlMapper:
    """Maps the URLs that a backend sends to those that clients can use on the requested site."""

    prefix: bytes
    """The prefix, such as `/wiki`, below which clients see the backend; it does not know that."""
    host: bytes
    """The host that the client has requested, perhaps with a port."""
    backend_names: Sequence[bytes]
    """The names that the backend may use for itself, at which clients cannot reach it."""
    known_prefixes: tuple[bytes, ...] = ()
    """The path prefixes, such as `/wiki/`, by which a URL shows that it already has the prefix."""
    maps_only_backend_names: bool = False
    """Whether only the URLs whose host is among `backend_names` are mapped."""

    def map_lines(self, lines: bytes) -> bytes:
        """Return the field lines of a response, each with its CRLF, with the URLs mapped."""
        if _has_mappable_field(lines) is None:
            return lines

        def map_url(match: re.Match[bytes]) -> bytes:
            return match[1] + self.map_reference(match[2])

        def map_domain(match: re.Match[bytes]) -> bytes:
            """Replace a cookie's `Domain` by the requested host if it names the backend."""
            names_backend = match[2].lower() in [
                _without_port(name).lower() for name in self.backend_names
            ]
            return match[1] + _without_port(self.host) if names_backend else match[0]

        mapped_lines = []
        for line in lines.split(b"\r\n")[:-1]:
            name, _, value = line.partition(b":")
            url_pattern = _url_patterns.get(name.lower())
            if url_pattern is not None:
                line = b"%b:%b" % (name, url_pattern.sub(map_url, value))
            elif name.lower() == b"set-cookie":
                line = b"%b:%b" % (name, _cookie_domain.sub(map_domain, value))
            mapped_lines.append(line + b"\r\n")
        return b"".join(mapped_lines)

    def map_reference(self, reference: bytes) -> bytes:
        """Return a backend's path or URL as clients know it; a URL of another site is unchanged.

        A URL that names the backend itself loses its scheme and host, and so becomes a path.
        """
        target = reference
        url_start = b""
        origin = _match_origin(reference)
        names_backend = origin is not None and _normalised_authority(origin[1]) in [
            _normalised_authority(name) for name in self.backend_names
        ]
        if self.maps_only_backend_names and not names_backend:
            return reference
        if origin is not None:
            if _normalised_authority(origin[1]) == _normalised_authority(self.host):
                url_start = origin[0]
            elif not names_backend:
                return reference
            # The path of a URL may be empty, also in front of a query.
            target = b"/" + reference[origin.end() :].removeprefix(b"/")

        path = _path_end.split(target, 1)[0]
        # No path begins with a NUL, so without `known_prefixes` each absolute path gets the prefix.
        if path.startswith(b"/") and not (path + b"/").startswith(self.known_prefixes or (b"\0",)):
            url_start += self.prefix
        if origin is not None and not url_start and target.startswith((b"//", b"/\\")):
            # Without the URL's own host, clients would take the first segment for a host.
            url_start = b"/."
        return url_start + target


def map_webdav_request_urls(
    lines: bytes, *, host: bytes, to_backend_path: Callable[[bytes], bytes | None]
) -> bytes:
    """Map the URLs in a WebDAV request's `Destination` and `If` fields to the backend's paths.

    A `Destination` that belongs to another backend of the same site is removed: without it, the
    request is refused, and nothing is written to a wrong location (RFC 4918 10.3).

    Args:
        lines: the header lines of the request, each with its CRLF.
        host: the host that the client has requested, perhaps with a port.
        to_backend_path: returns a path as the backend knows it, or None if it is not the backend's.
    """

    def map_url(reference: bytes) -> bytes | None:
        """Return the URL for the backend; None if it belongs to another backend of the site."""
        origin = _match_origin(reference)
        if origin is None:
            return to_backend_path(reference)
        if _normalised_authority(origin[1]) != _normalised_authority(host):
            return reference  # The URL is for another site.
        path = to_backend_path(reference[origin.end() :] or b"/")
        return None if path is None else origin[0] + path

    def map_resource_tag(match: re.Match[bytes]) -> bytes:
        reference = match[1]  # It is None for a condition in parentheses.
        return match[0] if reference is None else b"<%b>" % (map_url(reference) or reference)

    mapped_lines = []
    for line in lines.split(b"\r\n")[:-1]:
        name, _, value = line.partition(b":")
        if name.lower() == b"destination":
            destination = map_url(value.strip(b" \t"))
            if destination is None:
                continue
            line = b"%b: %b" % (name, destination)
        elif name.lower() == b"if":
            line = b"%b:%b" % (name, _resource_tags.sub(map_resource_tag, value))
        mapped_lines.append(line + b"\r\n")
    return b"".join(mapped_lines)


def parse_forwarded_prefix(value: bytes) -> bytes:
    """Return the path that proxies have stripped, according to `X-Forwarded-Prefix`."""
    parts = [part.strip(b" \t/") for part in value.split(b",")]
    return b"".join([b"/" + part for part in parts if part])


def _normalised_authority(authority: bytes) -> bytes:
    """Return a host with its port, in lower case and without a default port."""
    return authority.lower().removesuffix(b":80").removesuffix(b":443")


def _without_port(authority: bytes) -> bytes:
    name, colon, _ = authority.rpartition(b":")
    return name if colon and not authority.endswith(b"]") else authority
