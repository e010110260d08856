"""Configurations of nginx: servers by name, each with locations of all kinds."""

import random
from collections.abc import Sequence
from pathlib import Path

from meshlb.foreign_syntax.source import SourceKind
from tests.peers.beside.trial import BACKENDS, CLIENTS, Rule, Sample
from tests.peers.harness.backends import Backend, nginx_with

PLACES = (
    "/",
    "/a",
    "/a/",
    "/a/b",
    "/a/b/",
    "/ab",
    "/b/",
    "= /",
    "= /a",
    "= /a/b",
    "= /b.c",
    "^~ /a/",
    "^~ /a/b/",
    "^~ /b",
    "~ ^/a",
    "~ ^/a/",
    "~ ^/(a|b)/",
    "~ ^/a/b$",
    "~ ^/a/b/?$",
    "~ ^/b(/|$)",
    "~* ^/ab/",
    "~ /b",
    "~ c$",
    "~ /\\.",
    "~ /\\.(?!a)",
    "~ /\\.(git|env)",
    "~* \\.(c|d)$",
    "~* \\.(?:c|d|php)$",
    "~ \\.php(/|$)",
    "~ ^/a/.*\\.c$",
    "~ ^/a/[^/]+$",
    "~* /(a|b)/.*\\.php$",
    "~ ^/[ab]/c",
)
NAMES = ("x.example", "y.example", "*.x.example", ".z.example", "_")
HOSTS = ("x.example", "a.x.example", "y.example", "z.example", "b.z.example", "other")
PATHS = (
    *("/", "/a", "/a/", "/ab", "/ab/", "/a/b", "/a/b/", "/a/bc", "/a/b/c", "/b", "/b/", "/b/c"),
    *("/bc", "/c", "/.a/c", "/a/.b", "/a/b.c", "/b/.a/a.d", "/b/a/b", "/x.c", "/b.c", "/.git/x"),
    *("/a/x.php", "/x.php", "/x.php/y", "/b/b/x.PHP", "/AB/x", "/A/B", "/a/.env", "/b/x.C"),
)
BY_ADDRESS = (
    "allow 127.0.0.2; deny all;",
    "allow 127.1.0.0/16; allow 127.0.0.2; deny all;",
    "deny 127.0.0.2; allow all;",
    "deny 127.1.0.0/16;",
    "deny 127.0.0.2; allow 127.0.0.0/16; deny all;",
    "allow 127.0.0.2; deny 127.0.0.0/16; allow 127.1.0.1; deny all;",
    "satisfy any; allow 127.0.0.2; deny all;",
    "allow all;",
)
LOGINS = (
    "auth_basic staff; auth_basic_user_file %folder%/users;",
    "auth_basic off; auth_basic_user_file %folder%/users;",
    "satisfy any; allow 127.0.0.2; deny all; auth_basic s; auth_basic_user_file %folder%/users;",
    "deny 127.0.0.2; auth_basic staff; auth_basic_user_file %folder%/users;",
)
BY_METHOD = (
    "if ($request_method = POST) { return 403; }",
    "if ($request_method !~ ^(GET|HEAD)$) { return 403; }",
    "if ($request_method ~* 'delete|put') { return 403; }",
    "if ($odd%port%) { return 403; }",
    "limit_except GET { deny all; }",
    "limit_except POST { deny all; }",
)
REWRITES = (
    "rewrite ^/a/(.*)$ /$1 break;",
    "rewrite ^/a(/.*)?$ /b$1 break;",
    "rewrite ^/b/(.*) /x/$1 break;",
    "rewrite ^/a/b/(.*) http://r.example/$1 redirect;",
    "rewrite ^/a/b$ /b permanent;",
)
MAPS = (
    "map $request_method $odd%port% { default 1; GET 0; HEAD 0; DELETE 0; }",
    "map $host $up%port% { hostnames; default 127.0.0.1:%b3%; x.example 127.0.0.1:%b4%; "
    "*.x.example 127.0.0.1:%b5%; }",
)
URIS = ("/", "/", "/x", "/x/", "/a/", "/a")
STATUSES = (400, 403, 410, 429, 500, 502, 503)


def body_of(
    chance: random.Random, number: int, *, may_nest: bool, may_have_uri: bool, path: str
) -> tuple[str, str]:
    """What a location does, and how the answers begin that requests get by it."""
    backend = number % BACKENDS
    passed = f"proxy_pass http://127.0.0.1:%b{backend}%;"
    kind = chance.choice(
        (
            *(["pass"] * 6),
            *("return", "return", "deny", "some", "some", "internal", "to", "rewrite"),
            *("login", "uri", "uri", "method", "method", "path", "mapped", "files"),
        )
    )
    if kind == "pass" and may_nest and chance.random() < 0.25:
        inner = chance.choice((f"{path}b", "~ c$", "~* \\.(c|php)$", f"^~ {path}b/"))
        does = chance.choice(("deny all;", "return 403;", "proxy_pass http://127.0.0.1:%b5%;"))
        return f"location {inner} {{ {does} }} {passed}", f"b{backend}"
    if kind == "login":
        return f"{chance.choice(LOGINS)} {passed}", f"401|403|b{backend}"
    if kind == "uri" and may_have_uri:
        return f"proxy_pass http://127.0.0.1:%b{backend}%{chance.choice(URIS)};", f"b{backend}"
    if kind == "method":
        return f"{chance.choice(BY_METHOD)} {passed}", f"403|b{backend}"
    if kind == "path":
        return f"{chance.choice(REWRITES)} {passed}", f"30|b{backend}"
    if kind == "mapped":
        return "proxy_pass http://$up%port%;", "b"
    if kind == "files":
        return "try_files $uri $uri/ @named;", "b4"
    if kind == "return":
        status = chance.choice(STATUSES)
        return f"return {status};", str(status)
    if kind == "deny":
        return f"deny all; {passed}", "403"
    if kind == "some":
        return f"{chance.choice(BY_ADDRESS)} {passed}", f"403|b{backend}"
    if kind == "internal":
        return f"internal; {passed}", "404"
    if kind == "to":
        code = chance.choice((301, 302, 307, 308))
        where = chance.choice((f"/to{number}", f"http://r{number}.example$request_uri"))
        return f"return {code} {where};", str(code)
    if kind == "rewrite":
        return f"rewrite ^ /to{number} permanent;", "301"
    return passed, f"b{backend}"


class Nginx:
    """See `tests.peers.beside.trial.Dialect`."""

    kind = SourceKind.NGINX

    def sample(self, chance: random.Random) -> Sample:
        rules = []
        names = chance.sample(NAMES, chance.choice((1, 1, 2, 3)))
        default = chance.choice((*names, ""))
        for name in names:
            listens = f"listen 127.0.0.1:%port%{' default_server' if name == default else ''};"
            if chance.random() < 0.2:
                listens += " listen 127.0.0.2:%port%;"
            rules.append(Rule(f"server {{ {listens} server_name {name}; root %root%;", "403"))
            kinds = chance.sample(PLACES, chance.randint(1, 6))
            unlike = {kind.removeprefix("^~ "): kind for kind in kinds}
            for number, kind in enumerate(unlike.values()):
                path = kind.split()[-1]
                is_prefix = kind.startswith(("/", "^~")) and path.endswith("/")
                does, answer = body_of(
                    chance,
                    number,
                    may_nest=is_prefix,
                    may_have_uri="~ " not in kind and "~* " not in kind,
                    path=path,
                )
                rules.append(Rule(f"location {kind} {{ {does} }}", answer))
            if chance.random() < 0.15:
                more = chance.choice(
                    (
                        *BY_ADDRESS[:4],
                        LOGINS[0],
                        *BY_METHOD[:4],
                        "if ($host = x.example) { return 301 http://r.example$request_uri; }",
                        "if ($host != x.example) { return 403; }",
                        "return 301 http://$host/to$request_uri;",
                        "deny all;",
                        "rewrite ^/a/b /to9 redirect;",
                        "try_files $uri @named;",
                    )
                )
                rules.append(Rule(more, "403" if "deny" in more else "401|403|30"))
            if any("@named" in rule.line for rule in rules):
                named = "location @named { proxy_pass http://127.0.0.1:%b4%; }"
                rules.append(Rule(named, "b4"))
            rules.append(Rule("}"))
        written = " ".join(rule.line for rule in rules)
        maps = [each for each in MAPS if each.split()[2] in written]
        rules[:0] = [Rule(each, "b") for each in maps]
        hosts = HOSTS if names[1:] else HOSTS[:1]
        paths = chance.sample(PATHS, 12) if names[1:] else PATHS
        methods = ("GET", "POST", "DELETE") if "method" in written or maps else ("GET",)
        asked = tuple(
            (method, host, path) for host in hosts for path in paths for method in methods
        )
        is_by_address = any("127.0.0.2" in rule.line or "127.1" in rule.line for rule in rules)
        return Sample(tuple(rules), asked, CLIENTS if is_by_address else CLIENTS[:1])

    def is_whole(self, sample: Sample) -> bool:
        text = "\n".join(rule.line for rule in sample.rules if not rule.line.startswith("map"))
        maps = {rule.line.split()[2] for rule in sample.rules if rule.line.startswith("map")}
        if any(each in text and each not in maps for each in (map_.split()[2] for map_ in MAPS)):
            return False
        depth = 0
        for line in text.splitlines():
            depth += line.startswith("server") - (line == "}")
            if depth not in (0, 1) or (depth == 0 and line != "}"):
                return False
        return depth == 0 and ("@named;" in text) <= ("@named {" in text) and "server" in text

    def text(self, sample: Sample, port: int, told: Sequence[int]) -> tuple[str, int]:
        text = "".join(f"{rule.line}\n" for rule in sample.rules)
        for number, each in enumerate(told):
            text = text.replace(f"%b{number}%", str(each))
        return text.replace("%port%", str(port)).replace("%root%", "/nonexistent"), 1

    def start(self, texts: Sequence[str], port: int, folder: Path) -> Backend:
        return nginx_with("".join(texts), "old", folder, port)
