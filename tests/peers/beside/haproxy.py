"""Configurations of HAProxy: rules by path, host, method and address, in any mixture."""

import random
import re
from collections.abc import Callable, Sequence
from pathlib import Path

from meshlb.foreign_syntax.source import SourceKind
from tests.peers.beside.trial import BACKENDS, CLIENTS, PATTERNS, Rule, Sample
from tests.peers.harness.backends import Backend, tool

DEFAULTS = """defaults
    mode http
    timeout connect 9s
    timeout client 9s
    timeout server 9s
"""
PASSWORD = "secret"
HASH = "$5$salt$kpa26zwgX83BPSR8d7w93OIXbFt/d3UOTZaAu5vsTM6"
USERS = f"""userlist staff
    group admins users ali
    group readers
    user ali password {HASH} groups readers
    user bo password {HASH} groups readers
    user eve password {HASH}
userlist guests
    user kim insecure-password {PASSWORD}
"""
LOGINS = (
    "http_auth(staff)",
    "http_auth(staff)",
    "http_auth(guests)",
    "http_auth_group(staff) admins",
    "http_auth_group(staff) readers",
)
WORDS = ("a", "b", "ab", "c", ".a", "Ab")
ENDINGS = (".c", ".d", "/", "b", "c", "a/b")
HOSTS = ("x.example", "y.example", "a.x.example", "other")
REWRITES = (
    r"replace-path ^/a(/.*)$ \1",
    r"replace-path ^/a/(.*) /\1",
    r"replace-path /(.*) /x/\1",
    "set-path /c",
    "set-path %[path,regsub(^/a/,/)]",
)
STATUSES = (403, 404, 410, 400, 429, 500, 501, 502, 504)
EXPRESSIONS = (
    r"\.(c|d)$",
    r"^/(a|b)/",
    r"^/a/b$",
    r"^/a/?$",
    r"^/a(/|$)",
    r"^/a/.*\.c$",
    r"/b/",
    r"^/[ab]/c",
    r"^/a.*b",
    r"^/$",
    r"a+b",
    r"(^|/)\.",
)


def path_of(chance: random.Random) -> str:
    words = chance.choices(WORDS, k=chance.choice((0, 1, 1, 2, 2, 3)))
    path = "/" + "/".join(words)
    return path + (chance.choice(("", "", "/", ".c", ".d")) if words else "")


def test_of(chance: random.Random) -> str:
    """One test, without braces."""
    flag = chance.choice(("", "", "-i "))
    paths = " ".join(path_of(chance) for _ in range(chance.choice((1, 1, 2))))
    endings = " ".join(chance.sample(ENDINGS, chance.choice((1, 1, 2))))
    host = chance.choice(HOSTS)
    return chance.choice(
        (
            f"path {flag}{paths}",
            f"path_beg {flag}{paths}",
            f"path_beg {flag}{paths}",
            f"path_end {flag}{endings}",
            f"path_sub {flag}{endings}",
            f"path_dir {flag}{chance.choice(WORDS[:5])}",
            f"path_reg {flag}{chance.choice(EXPRESSIONS)}",
            f"path {flag}-m beg {paths}",
            f"path,lower -m {chance.choice(('beg', 'str'))} {paths.lower()}",
            f"url_beg {paths}",
            f"hdr(host) -i {host}",
            f"hdr(host) {host}",
            f"hdr_end(host) -i .{host}",
            f"hdr_beg(host) -i {host[:1]}",
            f"hdr_dom(host) -i {host}",
            f"hdr(host),lower {host}",
            f"path_beg {flag}-f %folder%/paths",
            f"path_end {flag}-f %folder%/endings {endings}",
            f"method {chance.choice(('GET', 'POST', 'POST DELETE', 'GET HEAD'))}",
            f"src {chance.choice(('127.0.0.2', '127.0.0.2', '127.1.0.0/16 10.0.0.0/8'))}",
        )
    )


def term_of(chance: random.Random, names: Sequence[str]) -> str:
    """A test between braces, or the name of one."""
    known = (*names, *names, chance.choice(("METH_GET", "METH_POST", "LOCALHOST", "TRUE")))
    return chance.choice(known) if chance.random() < 0.5 else f"{{ {test_of(chance)} }}"


def answer_of(
    chance: random.Random, kind: str, number: int, condition: Callable[[], str], statuses: list[int]
) -> Rule:
    """A rule by which requests end, or which lets some through."""
    if kind == "auth":
        test = f"!{{ {chance.choice(LOGINS)} }}"
        rule = chance.choice((f"{condition()} {test}", f"{condition()} {test}", f"if {test}"))
        return Rule(f"http-request auth {rule}", "401")
    if kind == "group":
        status = statuses.pop()
        test = f"{chance.choice(('', '!', '!'))}{{ {chance.choice(LOGINS)} }}"
        line = f"http-request deny deny_status {status} {condition()} {test}"
        return Rule(line, str(status))
    if kind == "deny":
        status = statuses.pop()
        line = f"http-request deny deny_status {status} {condition()}"
        return Rule(line, str(status))
    if kind == "redirect":
        code = chance.choice((301, 302, 307, 308))
        how, answer = chance.choice(
            (
                (f"location /to{number}", f"/to{number}"),
                (f"prefix http://r{number}.example", f"http://r{number}.example"),
                ("scheme https", "https://"),
            )
        )
        begin = chance.choice(("", "http-request "))
        line = f"{begin}redirect {how} code {code} {condition()}"
        return Rule(line, f"{code} {answer}")
    if kind == "allow":
        return Rule(f"http-request allow {condition()}")
    if kind == "limit":  # Nobody comes so often.
        more = condition()
        more = more.removeprefix("if ") if more.startswith("if ") else ""
        test = "{ sc_http_req_rate(0) gt 900000 }"
        return Rule(f"http-request deny deny_status 429 if {test} {more}".rstrip(), "429")
    if kind == "path":
        line = chance.choice(REWRITES)
        return Rule(f"http-request {line} {chance.choice(('', condition()))}".rstrip(), "b|3|4")
    return Rule(f"use_backend b{number} {condition()}", f"b{number}")


class HAProxy:
    """See `tests.peers.beside.trial.Dialect`."""

    kind = SourceKind.HAPROXY

    def sample(self, chance: random.Random) -> Sample:
        names = chance.sample(("p", "q", "r"), chance.randint(0, 3))
        rules = [
            Rule(f"acl {name} {test_of(chance)}")
            for name in names
            for _ in range(chance.choice((1, 1, 2)))
        ]

        def condition() -> str:
            groups = []
            for _ in range(chance.choice((1, 1, 1, 2))):
                terms = []
                for _ in range(chance.choice((1, 1, 2))):
                    terms.append(chance.choice(("", "", "", "!")) + term_of(chance, names))
                groups.append(" ".join(terms))
            found = " or ".join(groups)
            return f"{chance.choice(('if', 'if', 'if', 'unless'))} {found}"

        statuses = chance.sample(STATUSES, len(STATUSES))
        answers = []
        has_logins = chance.random() < 0.3
        kinds = ("deny", "deny", "deny", "use", "use", "use", "use", "redirect", "allow", "limit")
        if chance.random() < 0.15:
            kinds = (*kinds, "path")
        for number in range(chance.randint(1, 5)):
            kind = chance.choice((*kinds, *(["auth", "auth", "group"] if has_logins else [])))
            answers.append(answer_of(chance, kind, number, condition, statuses))
        if chance.random() < 0.85:
            answers.append(Rule(f"default_backend b{BACKENDS - 1}", f"b{BACKENDS - 1}"))
        found = (*rules, *answers)
        if any("sc_http" in rule.line for rule in found):
            found = (
                Rule("stick-table type ip size 1k expire 9s store http_req_rate(9s)"),
                Rule("http-request track-sc0 src"),
                *found,
            )
        is_by_address = any("src " in rule.line for rule in found)
        clients = CLIENTS if is_by_address else CLIENTS[:1]
        if any("http_auth" in rule.line for rule in found):
            clients += tuple(f"{name}@{clients[-1]}" for name in ("ali", "bo", "eve", "kim"))
        return Sample(found, asked_of(chance, found), clients)

    def is_whole(self, sample: Sample) -> bool:
        text = "\n".join(rule.line for rule in sample.rules)
        named = set(re.findall(r"(?<= )!?([pqr])(?= |$)", text, re.MULTILINE))
        is_counted = ("sc_http" in text) <= ("track-sc0" in text) <= ("stick-table" in text)
        defined = set(re.findall(r"^acl (\w)", text, re.MULTILINE))
        return named <= defined and "b" in text and is_counted

    def text(self, sample: Sample, port: int, told: Sequence[int]) -> tuple[str, int]:
        lines = [rule.line for rule in sample.rules]
        head = f"{DEFAULTS}{USERS}frontend f{port}\n    bind 127.0.0.1:{port}\n"
        servers = "".join(
            f"backend b{number}\n    server s 127.0.0.1:{each}\n"
            for number, each in enumerate(told)
        )
        body = "".join(f"    {line}\n" for line in lines)
        return f"{head}{body}{servers}", head.count("\n") + 1

    def start(self, texts: Sequence[str], port: int, folder: Path) -> Backend:
        config = folder / "haproxy.cfg"
        common = DEFAULTS + USERS
        sections = [text.removeprefix(common).partition("backend b0\n") for text in texts]
        shared = f"backend b0\n{sections[0][2]}"
        config.write_text(common + "".join(section[0] for section in sections) + shared)
        return Backend("old", [tool("haproxy"), "-db", "-f", str(config)], folder, port)


def asked_of(chance: random.Random, rules: Sequence[Rule]) -> tuple[tuple[str, str, str], ...]:
    """Requests near what the rules name, and some others."""
    text = " ".join(rule.line for rule in rules).replace("%folder%/paths", PATTERNS["paths"])
    named = [each for each in re.findall(r"(?<= )/[\w./]*", text) if not each.startswith("/to")]
    paths = {"/", "/x"}
    for each in named:
        paths |= {each, f"{each}x", f"{each.rstrip('/')}/x", f"/x{each}", each.upper()}
        paths |= {f"{each}.c", each.rstrip("/") or "/", f"{each.rstrip('/')}/"}
    paths |= {path_of(chance) for _ in range(12)}
    some = chance.sample(sorted(paths), min(len(paths), 24))
    hosts = HOSTS if "host" in text else HOSTS[:1]
    methods = ("GET", "POST", "DELETE") if re.search("METH|method", text) else ("GET",)
    return tuple((method, host, path) for path in some for host in hosts for method in methods)
