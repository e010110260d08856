"""Generated snippets of Ingress objects, asked of nginx and of a node.

nginx gets each snippet where the template of ingress-nginx puts it. The node gets the import of the
same Ingresses, which has the translation of a running controller. Each sample has its own host.
"""

import contextlib
import http.client
import json
import random
import re
import tomllib
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path
from typing import NamedTuple

from meshlb.foreign_syntax.source import SourceKind
from meshlb.migration.convert import convert_text
from tests.peers.harness import backends
from tests.peers.harness.backends import nginx_with
from tests.peers.harness.mesh import Node
from tests.peers.harness.ports import free_port

HEADERS_MORE = Path("/usr/lib/nginx/modules/ngx_http_headers_more_filter_module.so")
"""Debian's module for `more_set_headers`. Without it, the samples lack such directives."""

BATCH = 100
"""Samples for one nginx and one node."""

TESTS = (
    *("$host = HOST", "$host != HOST", "$host = b.test", "$host ~ ^h", "$host !~* ^H"),
    *("$scheme = http", "$scheme != http", "$request_method = POST"),
    *("$request_method !~ ^(GET|HEAD)$", "$uri = /a", "$uri ~ ^/a/", "$uri ~* \\.JS$"),
    *("$uri !~ ^/b", "$request_uri ~ ^/a/b", "$http_x_in = one", "$http_x_in != one"),
    *("$http_x_in ~* ^O", "$http_x_in = ''", "$http_x_in != ''"),
)
RETURNS = (
    *("403", "404", "410", "503", "204", "200 ok", "403 'no way'", "302 /new", "https://b.test/x"),
    *("301 https://b.test$request_uri", "308 https://b.test/p$request_uri", "301 https://b.test"),
    *("307 $scheme://$host/new$is_args$args", "302 /p$request_uri", "302 https://b.test/?to=1"),
)
REDIRECTS = (
    *(
        "^ https://b.test$request_uri? permanent",
        "^/a/(.*) /new/$1 redirect",
        "^/$ /start redirect",
    ),
    *("^/b https://b.test/c?", "^/(a|b)$ https://b.test/$1?from=old permanent"),
    *("^/a https://b.test/p$request_uri? redirect", "(?i)\\.js$ $scheme://b.test/$2 permanent"),
)
REWRITES = ("^/a/(.*) /$1 break", "/b/(.*) /new/$1? break", "^/(a|b)$ /x?to=$1 break")
ADDRESS_RULES = (
    *("allow 127.0.0.2", "deny 127.0.0.2", "allow 127.0.0.1/31", "deny 127.0.0.0/8"),
    *("allow all", "deny all", "deny ::1"),
)
RESPONSE_EDITS = (
    *("add_header X-Out one", "add_header X-Out two always", "add_header X-Pod $host"),
    *("add_header Cache-Control public", "expires 1h", "expires -1", "expires off"),
)
MORE_EDITS = (
    *("more_set_headers 'X-Out: more'", "more_set_headers 'X-Pod: $remote_addr' 'X-Out:'"),
    *("more_clear_headers X-Pod", "more_set_input_headers 'X-In: more'"),
    "more_clear_input_headers X-In",
)
PASSED_EDITS = (
    "proxy_set_header X-In ''",
    "proxy_set_header X-In $host",
    "proxy_hide_header X-Pod",
)
LOCATIONS = ("/a", "/a/", "/a/b", "= /a", "= /", "^~ /b", "~ ^/a/", "~* \\.js$", "~ ^/(b)/")

TARGETS = ("/", "/a", "/a/c?q=1", "/a/b", "/ab", "/b", "/b/c?q=1", "/c.js", "/a/b/c.JS", "/%61/b")
CLIENTS = (("127.0.0.1", "GET", ""), ("127.0.0.2", "GET", "one"), ("127.0.0.3", "POST", "Other"))
"""Each has an address, a method and a value of `X-In`."""
SHOWN_HEADERS = ("Location", "X-Out", "X-Pod", "Cache-Control")


class Sample(NamedTuple):
    """The snippets of an Ingress with the path `/`."""

    server: str
    configuration: str


def sample(chance: random.Random, *, has_more: bool) -> Sample:
    """Return snippets of a few directives, which are all on the list."""
    edits = RESPONSE_EDITS + MORE_EDITS * has_more

    def ending(share: float) -> str:
        return f"return {chance.choice(RETURNS)};" if chance.random() < share else ""

    def some(lines: Sequence[str], most: int) -> list[str]:
        chosen = chance.sample(lines, chance.randint(0, most))
        # nginx accepts only one `expires` in a block.
        return [*{line[:7] if "expires" in line else line: f"{line};" for line in chosen}.values()]

    def block(kind: str) -> str:
        rewrites = REDIRECTS + REWRITES * (kind == "configuration")
        script = [f"rewrite {each}" for each in rewrites]
        lines = some(edits, 2) + some(script, 1)
        # A node applies the host's address list first, and in addition to that of a path.
        if kind != "server" or "configuration" not in kinds:
            lines += some(ADDRESS_RULES, chance.choice((0, 3)))
        if kind == "configuration":
            lines += some((*PASSED_EDITS[1:], "limit_except GET { deny all; }"), 1)
            lines = [line.replace("};", "}") for line in lines]
        for test in chance.sample(TESTS, chance.randint(0, 2)):
            inside = some(script, 1) + (some(edits, 2) if kind != "server" else [])
            lines.append(f"if ({test}) {{ {' '.join(inside)} {ending(0.4)} }}")
        # With locations in both snippets, a node tries those of the server first.
        if kind == kinds[-1]:
            matches = chance.sample(LOCATIONS, chance.choice((0, 0, 1, 2)))
            lines += (f"location {match} {{ {block('location')} }}" for match in matches)
        chance.shuffle(lines)
        return " ".join([*lines, ending(0.5 if kind == "location" else 0.03)]).strip()

    both = chance.sample(Sample._fields, 2)
    kinds = chance.choice((["server"], ["configuration"], both))
    return Sample(*(block(kind) if kind in kinds else "" for kind in Sample._fields))


def sweep(chance: random.Random, count: int, folder: Path, counts: Counter[str]) -> Iterator[str]:
    """Yield the differences of `count` new samples."""
    module = HEADERS_MORE if HEADERS_MORE.exists() else None
    for begin in range(0, count, BATCH):
        size = min(BATCH, count - begin)
        samples = [sample(chance, has_more=module is not None) for _ in range(size)]
        (folder / str(begin)).mkdir()
        yield from differences(samples, folder / str(begin), counts, module)


def differences(
    samples: Sequence[Sample], folder: Path, counts: Counter[str], module: Path | None = None
) -> Iterator[str]:
    """Yield the first difference of each sample that is not rejected; `module` is headers-more."""
    pod_port, nginx_port, node_port = free_port(), free_port(), free_port()
    by_host = {
        f"h{number}.test": Sample(*(text.replace("HOST", f"h{number}.test") for text in each))
        for number, each in enumerate(samples)
    }
    servers = "".join(
        f"server {{ listen 127.0.0.1:{nginx_port}; server_name {host}; {each.server}\n"
        f"location / {{ proxy_set_header Host $host; {each.configuration}\n"
        f"proxy_pass http://127.0.0.1:{pod_port}; }} }}\n"
        for host, each in by_host.items()
    )
    pod = (
        f"server {{ listen 127.0.0.1:{pod_port}; add_header X-Pod pod;"
        ' return 200 "pod $request_uri $http_x_in"; }'
    )
    settings = "absolute_redirect off; root /absent; log_not_found off;"
    old = nginx_with(f"{settings} {pod} {servers}", "nginx", folder, nginx_port)
    if module is not None:
        config = folder / "nginx" / "nginx.conf"
        config.write_text(f"load_module {module};\n{config.read_text()}")
    backends.start([old])
    node, rejected = _start_node(by_host, folder, node_port, pod_port)

    for host, each in by_host.items():
        counts["rejected" if host in rejected else "compared"] += 1
        for target, client in product(TARGETS, CLIENTS) if host not in rejected else ():
            if "%" in target and "$request_uri ~" in str(each):
                continue  # Unlike nginx, a node applies that test to other spellings too.
            before, now = (_ask(port, host, target, *client) for port in (nginx_port, node_port))
            counts.update(requests=1, served=before[0] == 200, refused=before[0] == 403)
            if before != now:
                yield f"{each}\n    {client} {target}\n    nginx: {before}\n    node:  {now}"
                break
    node.kill()
    old.kill()


def _start_node(
    by_host: dict[str, Sample], folder: Path, port: int, pod_port: int
) -> tuple[Node, set[str]]:
    """Start a node with the imported Ingresses; return it and the hosts of the rejected ones."""
    backend = {"service": {"name": "app", "port": {"number": 80}}}
    paths = [{"path": "/", "pathType": "Prefix", "backend": backend}]
    ingresses = [
        {
            "kind": "Ingress",
            "metadata": {
                "name": host,
                "annotations": {
                    f"nginx.ingress.kubernetes.io/{kind}-snippet": text
                    for kind, text in each._asdict().items()
                },
            },
            "spec": {"rules": [{"host": host, "http": {"paths": paths}}]},
        }
        for host, each in by_host.items()
    ]
    text = json.dumps(ingresses, indent=1)
    found = convert_text(text, "old", SourceKind.INGRESS, directory=folder, secrets=folder)
    notes = "\n".join(found.notes.lines())
    discovery = tomllib.loads(found.text)["pool"]["app"]["discover"]
    node = Node("node", folder / "node")
    node.folder.mkdir()
    tables = found.text.replace("0.0.0.0:8080", f"127.0.0.1:{port}").replace(
        f'discover = "{discovery}"',
        f'backend = [{{ name = "a", address = "127.0.0.1:{pod_port}" }}]',
    )
    admin = f'[admin]\nbind = "127.0.0.1:{node.admin_port}"\n'
    node.config.write_text(f"[node]\nworkers = 0\nephemeral = true\n{admin}{tables}")
    node.start_and_wait()
    return node, {host for host in by_host if f"/{host} is rejected" in notes}


def _ask(
    port: int, host: str, target: str, address: str, method: str, header: str
) -> tuple[object, ...]:
    """Return the status, the body unless it is the proxy's own page, and the `SHOWN_HEADERS`."""
    connection = http.client.HTTPConnection("127.0.0.1", port, source_address=(address, 0))
    with contextlib.closing(connection):
        connection.request(
            method, target, headers={"Host": host} | ({"X-In": header} if header else {})
        )
        response = connection.getresponse()
        body = response.read().decode()
    is_page = response.status != 200 and body != "no way"
    # A node forbids caching its own responses, and the lines of a header may come in any order.
    names = SHOWN_HEADERS if body.startswith("pod") else SHOWN_HEADERS[:-1]
    headers = {
        name: sorted(filter(None, response.getheader(name, "").split(", "))) for name in names
    }
    headers["Location"] = [re.sub("test$", "test/", each) for each in headers["Location"]]
    # `%61` is `a`, which nginx decodes in a group, and a node in the path behind a prefix.
    return (
        response.status,
        "" if is_page else body.replace("%61", "a"),
        str(headers).replace("%61", "a"),
    )
