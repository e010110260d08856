"""Composes access rules of HAProxy, in all sections and both modes, with maps and edits."""

import random
from collections.abc import Sequence
from pathlib import Path

from meshlb.foreign_syntax.source import SourceKind
from tests.peers.beside.access.samples import BALANCER, OFFICE, STRANGER, Line
from tests.peers.harness.backends import Backend, tool

HASH = "$5$rounds=1000$salt$CCvcOM6b7TEJDPb37Aec/9UpOg4QhPNAxPpL9ZzjTB7"
USERS = f"""userlist staff_%port%
  group admins users ann
  user ann password {HASH}
  user bo password {HASH}
"""
TIMEOUTS = "timeout connect 3m\n  timeout client 3m\n  timeout server 3m"

BY_ADDRESS = (
    *(f"src {OFFICE}", f"src {OFFICE}", f"src {STRANGER}", f"src 127.0.2.0/24 {OFFICE}"),
    "src -f %folder%/office.lst",
)
BY_PATH = (
    *("path_beg /admin", "path_beg /admin/", "path_beg -i /admin/", "path_beg /open/"),
    *("path_beg /api/", "path_beg /open /api", "path /x", "path / /admin/", "path -i /admin/x"),
    *("path_end .php", "path_end -i .php .html", "path_sub admin", "path_dir admin"),
    *("path_reg ^/(admin|api)/", "path_reg -i ^/open(/|$)", "path_beg -f %folder%/paths.lst"),
)
BY_FIELD = (
    *("method POST DELETE", "method GET", "hdr(host) -i x.example", "hdr(host) x.example"),
    *("hdr(x-key) good", "hdr(x-key) bad", "hdr(x-key) -i good", "req.hdr(x-key) -m found"),
    *("hdr_sub(user-agent) -i bot", "hdr_beg(user-agent) bot", "hdr_end(host) -i .x.example"),
    *("req.cook(key) good", "cook(key) bad", "urlp(key) good", "url_param(key) bad"),
    *("http_auth(staff_%port%)", "http_auth_group(staff_%port%) admins"),
)
RARE_TESTS = (
    *("src -f %lost%/office.lst", "src,ipmask(24) 127.0.1.0", "dst 127.0.0.1", "dst_port %port%"),
    *("url_beg /admin", "url /x", "url_end .php", "url_sub key=bad", "url_reg admin", "ssl_fc"),
    *("path,lower -m beg /admin", "path,url_dec -m beg /admin", "path_len gt 7", "pathq -m str /x"),
    *("path_reg ^/(?!open)", "base_beg x.example/admin", "query -m sub key=bad", "always_true"),
    *("path,map_beg(%folder%/paths.map) -m str bad", "path,map_beg(%folder%/paths.map) -m found"),
    *("req.fhdr(x-key) -m str good", "hdr(x-key,1) good", "hdr(x-key,-1) bad", "hdr_cnt(x-key) 1"),
    *("hdr_reg(x-key) ^good$", "hdr(x-key),lower good", "hdr_len(x-key) 0", "cook(key) -m found"),
    *("hdr_dom(host) -i x.example", "hdr(host),field(1,:) -i x.example", "urlp(key) -m found"),
    *(f"hdr_ip(x-forwarded-for) {STRANGER}", f"req.hdr_ip(x-forwarded-for,-1) {OFFICE}"),
    *("var(txn.key) -m str bad", "var(txn.key) -m beg /admin", "hdr_beg(referer) http://x"),
)
REFUSALS = (
    *["http-request deny"] * 9,
    *["http-request allow"] * 2,
    *("http-request deny deny_status 410", "http-request reject", "http-request auth"),
    *("http-request return status 403", "http-request return status 200"),
    *("http-request redirect location /login", "redirect location /login"),
    *("tcp-request content reject", "tcp-request content accept"),
)
EDITS = (
    *[r"replace-path ^/api/(.*) /\1"] * 2,
    *("set-path /admin%[path]", "set-path %[path,regsub(^/api/,/)]", "set-uri /admin/x"),
    *(r"replace-uri ^/open/(.*) /admin/\1", "set-query key=bad", "set-method POST"),
    *("del-header X-Key", "set-header X-Key bad", "add-header X-Key bad", "del-header Cookie"),
    *("set-header Host x.example", "replace-header X-Key good bad", "del-header Authorization"),
    *("set-var(txn.key) path", "set-var(txn.key) str(bad)", "set-header X-Forwarded-For %[src]"),
    *("set-src hdr(x-forwarded-for)", "set-src hdr(x-real-ip)"),
)
RARE_RULES = (
    f"http-request set-src hdr_ip(x-forwarded-for,-1) if {{ src {BALANCER} }}",
    f"http-response deny deny_status 403 unless {{ src {OFFICE} }}",
    "http-response deny deny_status 403 if { res.hdr(x-backend) -m sub admin }",
    "timeout tarpit 1ms\n  http-request tarpit deny_status 403 if { path_beg /admin }",
    "stats uri /admin\n  stats auth ann:other",
    "option forwardfor",
)


def _test(chance: random.Random, *, is_http: bool) -> str:
    kinds = (BY_ADDRESS, BY_PATH, BY_FIELD, RARE_TESTS)
    return chance.choice(chance.choices(kinds, (2, 4, 3, 2))[0] if is_http else BY_ADDRESS)


def _conditional(chance: random.Random, action: str, *, is_http: bool = True) -> str:
    """Return a rule with a condition, below the definitions of its ACLs."""
    acls: list[str] = []

    def term() -> str:
        tested = f"{{ {_test(chance, is_http=is_http)} }}"
        if chance.random() < 0.3:
            tested = f"a{chance.randrange(1_000_000)}"
            count = chance.choice((1, 1, 2))
            acls.extend(f"acl {tested} {_test(chance, is_http=is_http)}" for _ in range(count))
        elif is_http and chance.random() < 0.05:
            tested = chance.choice(("METH_GET", "METH_POST", "LOCALHOST", "HTTP_1.1", "FALSE"))
        return chance.choice(("", "", "!")) + tested

    sizes = chance.choice(((1,), (1,), (1,), (2,), (2,), (1, 1), (2, 1)))
    condition = " || ".join(" ".join(term() for _ in range(size)) for size in sizes)
    return "\n  ".join([*acls, f"{action} {chance.choice(('if', 'if', 'unless'))} {condition}"])


def _rule(chance: random.Random, mode: str, *, is_front: bool) -> Line:
    kinds = ("refusal", "login", "edit", "tcp", "rare")
    match chance.choices(kinds, (12, 2, 4, 1, 1))[0] if mode == "http" else "tcp":
        case "refusal":
            return Line(_conditional(chance, chance.choice(REFUSALS)))
        case "login":
            rule = _conditional(chance, "http-request auth")
            return Line(
                f"{rule} {'!' * ('unless' not in rule)}{{ {chance.choice(BY_FIELD[-2:])} }}"
            )
        case "edit":
            edit = f"http-request {chance.choice(EDITS)}"
            return Line(_conditional(chance, edit) if chance.random() < 0.3 else edit)
        case "tcp":
            phase = chance.choice(("connection", "session", "content")) if is_front else "content"
            action = f"tcp-request {phase} {chance.choice(('reject', 'reject', 'accept'))}"
            return Line(_conditional(chance, action, is_http=False))
    return Line(chance.choice(RARE_RULES))


def _section(title: str, needed: Sequence[str], rules: Sequence[Line]) -> Line:
    return Line("\n  ".join([title, *needed]), tuple(rules), is_needed=True)


class HAProxyAccess:
    """See `tests.peers.beside.access.comparison.AccessDialect`."""

    kind = SourceKind.HAPROXY

    def compose(self, chance: random.Random) -> tuple[Line, ...]:
        def rules(mode: str, *counts: int, is_front: bool = False) -> list[Line]:
            return [_rule(chance, mode, is_front=is_front) for _ in range(chance.choice(counts))]

        modes = (("http", "http"), ("tcp", "tcp"), ("tcp", "http"))
        front, back = chance.choices(modes, (17, 2, 1))[0]
        bind = "bind 127.0.0.1:%port%"
        own = rules(front, 0, 1, 1, 2, 3, is_front=True)
        if chance.random() < 0.15:
            return (
                _section("defaults", [f"mode {front}", TIMEOUTS], []),
                _section("listen web_%port%", [bind, "server s %app%"], [*rules(front, 1), *own]),
            )
        pools = {"app": _section("backend app_%port%", ["server s %app%"], rules(back, 0, 1, 1, 2))}
        for name in chance.sample(("other", "closed"), chance.choice((0, 0, 1, 1, 2))):
            refusal = "http-request deny" if back == "http" else "tcp-request content reject"
            needed = refusal if name == "closed" else "server s %other%"
            pools[name] = _section(f"backend {name}_%port%", [needed], rules(back, 0, 0, 1))
        default, *others = chance.sample([*pools], len(pools))
        for name in others:
            switch = _conditional(chance, f"use_backend {name}_%port%", is_http=front == "http")
            own.insert(chance.randint(0, len(own)), Line(switch))
        inherited = rules(front, 1) if chance.random() < 0.1 else []
        inherited = [each for each in inherited if "  redirect" not in f"  {each.text}"]
        return (
            _section("defaults front_%port%", [f"mode {front}", TIMEOUTS], inherited),
            _section("frontend web_%port%", [bind, f"default_backend {default}_%port%"], own),
            _section("defaults", [f"mode {back}", TIMEOUTS], []),
            *pools.values(),
        )

    def text(self, lines: Sequence[Line]) -> str:
        text = ""
        for section in lines:
            rules = [each.text for each in section.block or ()]
            text += "\n  ".join([section.text, *rules]) + "\n"
        return text + USERS * ("http_auth" in text)

    def start(self, texts: Sequence[str], port: int, folder: Path) -> Backend:
        config = folder / "haproxy.cfg"
        config.write_text("global\n  maxconn 100\n  nbthread 1\n" + "".join(texts))
        return Backend("old", [tool("haproxy"), "-db", "-f", str(config)], folder, port)
