"""Composes access rules of nginx, with nesting, inheritance, maps, rewrites and `stream`."""

import random
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from meshlb.foreign_syntax.source import SourceKind
from tests.peers.beside.access.samples import BALANCER, OFFICE, STRANGER, Line
from tests.peers.harness.backends import Backend, nginx_with

STREAM_MODULE = Path("/usr/lib/nginx/modules/ngx_stream_module.so")

LOCATIONS = (
    *("/admin", "/admin/", "/admin/", "/api/", "/api/", "/open", "/open/", "/admin/open/"),
    *("^~ /admin/", "^~/open/", "= /", "= /index.html", "= /admin/x", "=/x.php"),
    *("~ ^/admin", "~* ^/admin/", "~ ^/open/", "~ ^/(admin|api)/", "~ /admin/", "~ ^/(?!open)"),
    *(r"~ \.php$", r"~* \.(php|html)$", r"~ /\.", r"~ ^/\w+/x$"),
)
BY_ADDRESS = (
    *[f"allow {OFFICE}; deny all;"] * 3,
    *("deny all;", "allow all;", f"deny {STRANGER};", f"allow {OFFICE};"),
    f"deny {STRANGER}; allow 127.0.0.0/16; deny all;",
    f"allow {OFFICE}; deny 127.0.0.0/16; allow {STRANGER};",
    "allow unix:; allow ::1; deny all;",
    "include %folder%/office.conf;",
    "include %lost%/office.conf;",
)
LOGINS = (
    "auth_basic staff; auth_basic_user_file %folder%/staff;",
    "auth_basic admins; auth_basic_user_file %folder%/admins;",
    "auth_basic $realm_%port%; auth_basic_user_file %folder%/staff;",
    "auth_basic staff; auth_basic_user_file %lost%/staff;",
    "auth_basic_user_file %folder%/admins;",
    "auth_basic staff;",
    "auth_basic off;",
)
LOGIN_SERVICES = (
    "proxy_pass http://%login%;",
    "proxy_pass http://%login%/check?group=admins;",
    "proxy_pass http://%login%; proxy_set_header X-Group admins;",
    "proxy_pass http://%login%; proxy_set_header X-Path $request_uri;",
    "proxy_pass http://%login%; if ($http_x_key = bad) { return 403; }",
    "return 403;",
)
REAL_ADDRESSES = tuple(
    f"set_real_ip_from {proxies}; {header}"
    for proxies in (BALANCER, "0.0.0.0/0")
    for header in (
        "",
        "real_ip_header X-Real-IP;",
        "real_ip_header X-Forwarded-For;",
        "real_ip_header X-Forwarded-For; real_ip_recursive on;",
    )
)
MAPS = {
    "realm": "map $office_%port% @ { 1 off; default staff; }",
    "chained": "map $uri @ { default 1; ~^/admin $office_%port%; }",
    "barred": "map $office_%port% @ { 1 0; default $bot_%port%; }",
    "pair": 'map "$request_method:$office_%port%" @ { default 0; POST:0 1; }',
    "office": f"geo @ {{ default 0; {OFFICE} 1; }}",
    "outside": f"geo @ {{ {OFFICE} 0; 127.0.0.0/16 1; 127.0.2.0/24 0; }}",
    "ranged": f"geo @ {{ ranges; default 0; {BALANCER}-{STRANGER} 1; }}",
    "claimed": f"geo $http_x_real_ip @ {{ default 0; {OFFICE} 1; }}",
    "forwarded_for": f"geo @ {{ proxy {BALANCER}; default 0; {STRANGER} 1; }}",
    "listed": f"map $remote_addr @ {{ default 1; {OFFICE} 0; }}",
    "bot": "map $http_user_agent @ { default 0; ~*bot 1; '' 1; }",
    "keyed": "map $http_x_key @ { default 0; good 1; }",
    "ordered": "map $http_x_key @ { ~. 1; good 0; }",
    "asked": "map $arg_key @ { bad 1; }",
    "hidden": r"map $request_uri @ { default 0; ~^/admin/open 0; ~^/admin 1; ~\.php$ 1; /x 1; }",
    "site": "map $host @ { hostnames; default 0; .x.example 1; }",
    "writes": "map $request_method @ { default 1; GET 0; HEAD ''; }",
}
"""The definitions of variables, where `@` is the variable. Each uses only later ones."""

OF_KEYS = ("", "= bad", "!= good", "!= good", '= ""', '!= ""', "~ ^bad", "!~ ^good$", "!~* good")
OF_PATHS = ("~ ^/admin", "~* /admin/", "!~ ^/open/", r"~ \.php$", "= /x", "!= /x", "~ key=bad")
TESTS = {
    **dict.fromkeys(("$http_x_key", "$cookie_key", "$arg_key"), OF_KEYS),
    **dict.fromkeys(("$uri", "$request_uri"), OF_PATHS),
    **dict.fromkeys(("$host", "$http_host"), ("= x.example", "!= x.example", r"!~ ^x\.example$")),
    **dict.fromkeys(
        ("$remote_addr", "$realip_remote_addr", "$http_x_forwarded_for"),
        (f"!= {OFFICE}", f"= {STRANGER}", r"!~ ^127\.0\.1\."),
    ),
    "$request_method": ("= POST", "!= GET", "!~ ^(GET|HEAD)$", "~* delete|post"),
    "$http_user_agent": ("~* bot", "~ ^bot", '= ""'),
    "$args": ("", "~ key=bad", "!= key=good"),
    "$remote_user": ("!= ann",),
    "$scheme": ("= http", "!= http"),
    "-f": ("$request_filename",),
}
REFUSALS = (
    *["return 403;"] * 5,
    *("return 444;", "return 401 no;", "return 410;", "return 302 /login;"),
    *("rewrite ^ /login redirect;", "rewrite ^ /admin/x last;"),
)
EDITS = (
    *(f"rewrite ^/api/(.*)$ /$1{flag};" for flag in ("", " last", " break")),
    *("rewrite ^/open/(.*)$ /admin/$1 last;", "rewrite ^/x$ /x.php;", "break;"),
    *("error_page 404 = /admin/x;", "error_page 403 /index.html;", "error_page 401 =302 /login;"),
    "proxy_set_header X-Group admins;",
)
CONTENT = (
    *["proxy_pass http://%app%;"] * 7,
    *["proxy_pass http://%other%;"] * 4,
    *("", "index x.php;", "return 200;", "return 403;", "try_files $uri =403;"),
    *(f"try_files $uri {last};" for last in ("$uri/ /index.html", "/x.php?q=$uri", "@app")),
)


def _condition(chance: random.Random) -> str:
    if chance.random() < 0.4:
        name = chance.choice([*MAPS][1:])
        return f"${name}_%port% {chance.choice(('', '= 0', '= 1', '!= 1'))}"
    variable = chance.choice([*TESTS])
    return f"{variable} {chance.choice(TESTS[variable])}"


def _conditional(chance: random.Random) -> str:
    first, second = (f"if ({_condition(chance).strip()})" for _ in range(2))
    refusal = f"{{ {chance.choice(REFUSALS)} }}"
    rare = (
        f"set $no 0; {first} {{ set $no 1; }} {second} {{ set $no 0; }} if ($no) {refusal}",
        f"{first} {{ break; }} {second} {refusal}",
        f"{first} {{ return 200; }} {second} {refusal}",
        f"valid_referers none x.example; if ($invalid_referer) {refusal}",
    )
    return chance.choice(rare) if chance.random() < 0.15 else f"{first} {refusal}"


def _rules(chance: random.Random, density: float, *, in_location: bool) -> list[Line]:
    """Return the rules of one block, with at most one of each kind."""
    limited = chance.choice((*BY_ADDRESS[:6], LOGINS[1]))
    kinds = (
        (0.35, BY_ADDRESS),
        (0.2, LOGINS),
        (0.08, ("auth_request /auth;", "auth_request /auth;", "auth_request off;")),
        (0.1, ("satisfy any;", "satisfy any;", "satisfy all;")),
        (0.03 if in_location else 0.2, REAL_ADDRESSES),
        (0.3, (_conditional(chance),)),
        (0.12, EDITS),
        (0.1 * in_location, [f"limit_except {each} {{ {limited} }}" for each in ("GET", "POST")]),
        (0.03 * in_location, ("internal;",)),
    )
    found = [Line(chance.choice(it)) for share, it in kinds if chance.random() < share * density]
    return chance.sample(found, len(found))


def _location(chance: random.Random, match: str, density: float) -> Line:
    block = _rules(chance, density, in_location=True)
    prefix = match.removeprefix("^~").strip()
    if prefix[0] == prefix[-1] == "/" and chance.random() < 0.25:
        inner = (f"{prefix}admin/", f"= {prefix}x", r"~ \.php$", f"{prefix}open/")
        block.append(_location(chance, chance.choice(inner), density))
    content = chance.choice(CONTENT)
    if content.startswith("try_files") and any("limit_except" in each.text for each in block):
        content = ""  # nginx would skip it for the limited methods, which is not imitated.
    block.append(Line(content, is_needed=True))
    return Line(f"location {match}", tuple(block))


def _server(chance: random.Random, name: str, density: float) -> Line:
    matches = chance.sample(LOCATIONS, chance.randint(0, 3))
    distinct = {each.removeprefix("^~").strip(): each for each in (*matches, "/")}
    block = [
        Line(f"listen 127.0.0.1:%port%; server_name {name}; root %folder%/www;", is_needed=True),
        *_rules(chance, density * 0.7, in_location=False),
        *(_location(chance, each, density) for each in distinct.values()),
    ]
    if "@app" in "".join(_written(block)):
        passed = Line(CONTENT[0], is_needed=True)
        block.append(Line("location @app", (*_rules(chance, density, in_location=True), passed)))
    if "/auth" in "".join(_written(block)):
        service = f"location = /auth {{ internal; {chance.choice(LOGIN_SERVICES)} }}"
        block.append(Line(service))
    return Line("server", tuple(block), is_needed=name == "_")


def _written(lines: Sequence[Line]) -> Iterator[str]:
    for line in lines:
        if line.block is None:
            yield line.text
        else:
            yield from (f"{line.text} {{", *(f"  {each}" for each in _written(line.block)), "}")


class NginxAccess:
    """See `tests.peers.beside.access.comparison.AccessDialect`."""

    kind = SourceKind.NGINX

    def compose(self, chance: random.Random) -> tuple[Line, ...]:
        if chance.random() < 0.04 and STREAM_MODULE.exists():
            rules = map(Line, chance.sample(BY_ADDRESS, chance.randint(1, 2)))
            passed = Line("listen 127.0.0.1:%port%; proxy_pass %app%;", is_needed=True)
            server = Line("server", (passed, *rules), is_needed=True)
            return (Line("stream", (server,), is_needed=True),)
        density = chance.choice((0.4, 0.7, 1.1))
        names = ["_"]
        if chance.random() < 0.2:
            names.append(chance.choice(("x.example", ".x.example", r"~^x\.example$")))
        return tuple(_server(chance, name, density) for name in names)

    def text(self, lines: Sequence[Line]) -> str:
        text = "".join(f"{each}\n" for each in _written(lines))
        for name, definition in MAPS.items():
            if (variable := f"${name}_%port%") in text:
                text = f"{definition.replace('@', variable)}\n{text}"
        return text

    def start(self, texts: Sequence[str], port: int, folder: Path) -> Backend:
        streams = [it[1] for each in texts if (it := re.match(r"(?s)stream \{(.*)\}", each))]
        http = "".join(each for each in texts if not each.startswith("stream"))
        old = nginx_with(f"variables_hash_max_size 8192;\n{http}", "old", folder, port)
        if streams:
            config = old.folder / "nginx.conf"
            stream = f"stream {{ {''.join(streams)} }}"
            config.write_text(f"load_module {STREAM_MODULE};{config.read_text()}{stream}")
        return old
