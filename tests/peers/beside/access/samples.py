"""Generated configurations as trees of lines, and the requests that are sent to them."""

import random
import re
from base64 import b64encode
from collections.abc import Iterator, Sequence, Set
from dataclasses import dataclass, replace
from urllib.parse import unquote

OFFICE, BALANCER, STRANGER = "127.0.1.1", "127.0.2.1", "127.0.3.1"
REQUESTS = 60
"""The most requests for one configuration."""

PATHS = (
    *("/", "/x", "/index.html", "/x.php", "/.git/x"),
    *("/admin/", "/admin/x", "/admin/x.php", "/admin/index.html", "/admin/open/x"),
    *("/api/", "/api/x", "/api/admin/x", "/api/x.php", "/open/", "/open/x", "/open/none"),
)
BORDERLINE_PATHS = (
    *("/admin", "/adminx", "/api", "/apix", "/open", "/openx", "/admin/open", "/api/admin"),
    *("/ADMIN/x", "/OPEN/x", "/x.PHP", "/INDEX.HTML", "/x.php/x", "/x/", "/admin;a/x"),
    *("//admin/x", "//open/x", "/api//admin/x", "/%61dmin/x", "/%6fpen/x", "/admin%2fx"),
    *("/open/../admin/x", "/admin/../open/x", "/open/%2e%2e/admin/x", "/./admin/x"),
)
"""Other spellings and the borders of segments, which routes treat in their own, documented way."""


def _login(user: str) -> str:
    return f"Authorization: Basic {b64encode(f'{user}:secret'.encode()).decode()}"


KEYS = tuple(f"X-Key: {each}" for each in ("good", "good", "bad", "0"))
ODD_KEYS = tuple(f"X-Key: {each}" for each in ("GOOD", "", "goodx", "bad, good", "good, bad"))
FIELDS = {
    # nginx gets no repeated field: it reads the first one up to 1.22, and all of them since.
    "x_key": (KEYS, (*ODD_KEYS, "X_Key: good")),
    "x-key": (KEYS, (*ODD_KEYS, "X-Key: bad\r\nX-Key: good", "X-Key: good\r\nX-Key: bad")),
    "user.agent": (("User-Agent: bot", "User-Agent: a bot/1"), ("User-Agent: a, BOT",)),
    "cook|auth_request": (
        ("Cookie: key=good", "Cookie: key=bad", "Cookie: a=b; key=good"),
        (
            *("Cookie: key=bad; key=good", "Cookie: key=good; key=bad", "Cookie: KEY=bad"),
            *("Cookie: key=GOOD", 'Cookie: key="good"', "Cookie: key=", "Cookie: xkey=good"),
        ),
    ),
    "referer": (("Referer: http://x.example/", "Referer: http://other.example/"), ()),
    "auth_basic|http_auth|remote_user": ((_login("ann"), _login("ann"), _login("bo")), ()),
    "real_ip|forwarded.for": (
        tuple(f"X-Forwarded-For: {each}" for each in (OFFICE, STRANGER, f"{OFFICE}, {STRANGER}")),
        (
            *(f"X-Forwarded-For: {OFFICE}, {each}" for each in (BALANCER, "unknown")),
            f"X-Forwarded-For: {STRANGER}, {OFFICE}",
            f"X-Forwarded-For: {OFFICE}\r\nX-Forwarded-For: {STRANGER}",
        ),
    ),
    "real.ip": ((f"X-Real-IP: {OFFICE}", f"X-Real-IP: {STRANGER}"), ()),
}
"""Usual and borderline header fields, for the configurations in which the key is found."""

QUERIES = (
    ("?key=good", "?key=bad", "?a=b&key=good"),
    (
        *("?key=bad&key=good", "?key=good&key=bad", "?KEY=bad", "?key=GOOD", "?key=%67ood"),
        *("?key=", "?key=0", "?a=b;key=bad", "?a=/admin/", "?a=x.php"),
    ),
)
HOSTS = (("x.example", "y.example"), ("X.EXAMPLE", "x.example:80", "x.example.", "a.x.example"))


@dataclass(frozen=True, eq=False)
class Line:
    """A line of a configuration, with its block. Shrinking keeps a line that `is_needed`."""

    text: str
    block: tuple[Line, ...] | None = None
    is_needed: bool = False


def all_lines(lines: Sequence[Line]) -> Iterator[Line]:
    for line in lines:
        yield line
        yield from all_lines(line.block or ())


def without(lines: Sequence[Line], removed: Set[Line]) -> tuple[Line, ...]:
    return tuple(
        replace(line, block=line.block and without(line.block, removed))
        for line in lines
        if line not in removed
    )


@dataclass(frozen=True)
class Request:
    """A request. One that `is_borderline` may fare differently, as long as it is not let in."""

    target: str
    client: str = STRANGER
    method: str = "GET"
    fields: tuple[str, ...] = ("Host: x.example",)
    is_borderline: bool = False

    def normalised(self) -> Request:
        """Return the request with its host, path and query spelt plainly; `..` and `%2f` stay."""
        target = re.sub(r"/\.?/", "/", re.sub(r"%6\w", lambda at: unquote(at[0]), self.target))
        host = self.fields[0].split()[1].lower().removesuffix(":80").rstrip(".")
        return replace(self, target=target, fields=(f"Host: {host}", *self.fields[1:]))

    def __str__(self) -> str:
        return f"{self.method} {self.target} {[*self.fields]} from {self.client}"


@dataclass(frozen=True)
class Sample:
    """A configuration and its requests."""

    lines: tuple[Line, ...]
    requests: tuple[Request, ...]


def requests_for(text: str, chance: random.Random) -> tuple[Request, ...]:
    """Return requests that vary in whatever the configuration `text` looks at."""
    text = text.lower()
    fields = [choices for key, choices in FIELDS.items() if re.search(key, text)]
    queries = QUERIES if re.search("arg|query|url|request_uri|pathq", text) else ((), ())
    hosts = HOSTS if "example" in text else (("x.example",), ())
    methods = ("POST", "HEAD", "DELETE") if re.search("meth|limit_except", text) else ()

    def request(is_borderline: bool) -> Request:
        def one_of(usual: Sequence[str], borderline: Sequence[str], *absent: str) -> str:
            is_odd = is_borderline and borderline and chance.random() < 0.5
            return chance.choice(borderline if is_odd else (*usual, *absent))

        return Request(
            one_of(PATHS, BORDERLINE_PATHS) + one_of(*queries, "", ""),
            chance.choice((OFFICE, BALANCER, STRANGER)),
            chance.choice(("GET", "GET", *methods)),
            (f"Host: {one_of(*hosts)}", *filter(None, [one_of(*each, "") for each in fields])),
            is_borderline,
        )

    return tuple(dict.fromkeys(request(number >= REQUESTS / 2) for number in range(REQUESTS)))
