"""Draws a listener and its pools from the schema, so that no new option is forgotten.

Flags, choices, numbers and durations get their values from their kind. Any other option needs a row
in `VALUES` or `LEFT_OUT`, or else `options` fails. What the loader then refuses, such as an option
without the one that it requires, is removed again.
"""

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from functools import cache
from pathlib import Path
from typing import Any

from hypothesis import HealthCheck, Phase, given, seed, settings
from hypothesis import strategies as st
from pydantic.fields import FieldInfo

from meshlb.config import checks, paths
from meshlb.config.loader import parse
from meshlb.config.schema import ListenerSettings, PoolSettings, Table
from meshlb.config.schema.route import ACTIONS, POOL_SPLIT_OR_FILES
from meshlb.config.values.kinds import ValueKind, show_duration, show_size
from meshlb.core.affinity.keys.key_kinds import KINDS
from meshlb.errors import ConfigError
from tests.peers.twins.origins import PROBE_PATH

Document = dict[str, Any]

PREFIX = "case-"
"""The beginning of all names that must be unique within a node."""
LISTENER, ACCESS_LOG, USERS_FILE = f"{PREFIX}web", f"{PREFIX}access.log", f"{PREFIX}users"
POOLS = (f"{PREFIX}app", f"{PREFIX}api")

ROOTS = {"listener": ListenerSettings, "pool": PoolSettings}

LEFT_OUT = {
    r"listener\.(name|bind)|pool\.backend\.(name|address)": "the test gives them",
    r"listener\.(allow|users_file|parent\w*)": "Python carries all requests of a forward proxy",
    r"listener\.(access|request_limit|direct)": "only for a forward proxy",
    r"listener\.split": "only for TCP and UDP",
    r"pool\.transparent": "only for UDP",
    r"pool\.proxy_tlvs": "only for TCP, where Python writes the PROXY header for C too",
    r".*\.health\.proxy_protocol": "only probes use it",
    r"listener\.sni": "Python reads the server name, and the rest is a tunnel like any other",
    r"listener\.ingress|listener\.tls\.acme": "needs another server, and only makes other options",
    r"listener\.routes\.status_page": "shows times",
    r"pool\.(discover|resolvers)": "needs a name server, and only makes backends",
    r"listener\.tracing\.(endpoint|service)": "the twins sample nothing, and have no collector",
    r".*\.port|pool\.health\.protocol": "the backends of the test would not answer such probes",
    r"pool\.health\.(method|headers|body|status|expect|reject|step|panic).*": "only probes use it",
    r"pool\.health\.(standby|drain)_.*": "only probes use it",
}
"""The options that are not drawn, and why."""

_TO_BACKENDS = (
    {"X-Request-ID": "{request_id}"},
    {"X-Real-IP": "{client}", "X-Request-ID": "{request_id}"},
    {"X-Site": "<{host}|{client}>", "X-Empty": ""},
    {"X-User": "{user}"},
    {"X-Tier": "set", "User-Agent": "meshlb"},
    {"X-Session": "given"},
    {"Host": "inner.test"},
    {"X-Forwarded-Proto": "https", "X-Forwarded-For": "{client}"},
    {"Accept-Encoding": "identity", "Referer": "{host}"},
)
_OF_CERTIFICATES = (
    {"X-Tier": "{cert_subject}", "X-Verify": "{cert_verify}"},
    {"Client-Cert": ":{cert_base64}:", "X-Session": "{cert_serial} {cert_names} {client}"},
)
_TO_CLIENTS = (
    {"X-Request-ID": "{request_id}"},
    {"X-Seen": "{client} at {host} as {user}"},
    {"Strict-Transport-Security": "max-age=60", "Server": "edge"},
    {"Cache-Control": "max-age=60", "Vary": "Origin"},
    {"Content-Type": "text/plain", "ETag": '"set"'},
    {"Location": "/set", "X-Session": "given"},
)
_WEIGHTS = ((1, 1), (3, 7), (0, 1), ("backup", 1))
_NETWORKS = ("127.0.0.2", "127.0.0.0/30", "10.0.0.0/8", "2001:db8::/32", "203.0.113.9")

VALUES: Mapping[str, tuple[Any, ...]] = {
    r"listener\.protocol": ("http", "tcp"),
    r"listener\.max_connections": (1_000,),
    r"pool\.max_connections": (1, 100),
    r"pool\.old_proxy\.cookie": ("sid", "beta"),
    r"pool\.old_proxy\.attributes": ("Path=/api; HttpOnly",),
    r"pool\.old_proxy\.server\.name": ("b1", "b2"),
    r"pool\.old_proxy\.server\.cookie": ("yes", "a"),
    r"pool\.old_proxy\.server\.address": ("app1", "app2:3000"),
    r".*\.max_head": ("1KiB", "64KiB"),
    r".*\.max_body": ("10B", "2KiB", "1MiB"),
    r".*\.limit\.(requests|connections|burst)": (3, 12, 100),
    r".*\.limit\.group": ("case-all",),
    r".*\.limit\.name": ("X-Session", "X-Tier"),
    r".*\.(weight|backup|failures)": (1, 2),
    r".*\.zone": ("east", "west"),
    r".*\.(pool|sessions_of)": POOLS,
    r".*\.split": tuple(dict(zip(POOLS, each, strict=True)) for each in _WEIGHTS),
    r".*\.access_log": (ACCESS_LOG,),
    r".*\.slower_than": ("1d",),
    r".*\.retry_on": (404, 500, 503),
    r".*\.retries": (2,),
    r".*\.retry_backoff": ("1ms",),
    r".*\.status_from": (300, 500),
    r".*\.tracing\.sample": ("0%",),
    r".*\.trusted_proxies": ("127.0.0.2", "127.0.0.0/30", "10.0.0.0/8"),
    r".*\.proxy_protocol_from": ("127.0.0.0/8",),
    r".*\.(from|not_from)": _NETWORKS,
    r".*\.set_request": (*_TO_BACKENDS, *_OF_CERTIFICATES),
    r".*\.(add|default)_request": _TO_BACKENDS,
    r".*\.(set|add|default)_response": _TO_CLIENTS,
    r".*_on_status": tuple({key: each} for key in ("2xx", "304 5xx") for each in _TO_CLIENTS),
    r".*\.remove_request": ("X-Tier", "User-Agent", "X-Session", "X-Forwarded-For", "Cookie"),
    r".*\.remove_response": ("Server", "ETag", "X-Session", "Date", "Set-Cookie", "Location"),
    r".*\.error_pages": ({"4xx": "../page.html"}, {"5xx": "../page.html", "429": "../page.html"}),
    r".*\.health\.path": (PROBE_PATH,),
    r".*\.cors\.origins": (
        "https://shop.test",
        "https://*.shop.test",
        "https://**.test",
        "*",
        "**",
    ),
    r".*\.cors\.methods": ("PUT", "DELETE"),
    r".*\.cors\.(headers|expose)": ("X-Tier", "X-Session"),
    r".*\.trusted_headers": ("X-Tier", "Remote-User", "X-Original-URL"),
    r".*\.auth\.path": ("/verify", "/verify?to={url}"),
    r".*\.auth\.fields": ("Remote-User", "X-Tier=Remote-User"),
    r".*\.auth\.sign_in": ("/login?to={url}",),
    r".*\.(auth|health)\.host|.*\.(server_name|domain|names|alt_names)": ("shop.test",),
    r".*\.host": ("shop.test", "api.shop.test", "*.shop.test", "**.test", "shop*"),
    r".*\.path": ("/", "/api", "/api/v1", "/admin", "/api/*", "*.php", "/a*", "/caf%C3%A9"),
    r".*\.strip_prefix": ("/api",),
    r".*\.host_regex": (r"^(api\.)?shop\.test$", "^api"),
    r".*\.path_regex": ("(?i)^/api(/.*)?", "^/api/?(.*)", r"(\w+)\.php$", "(a b|é)", "/(.{999})"),
    r".*\.header_regex": ({"X-Tier": "^go"}, {"User-Agent": "(?i)bot"}),
    r".*\.cookie_regex": ({"beta": "^(yes|1)$"},),
    r".*\.query_regex": ({"lang": "^d"},),
    r".*\.rewrite": ("/new", "/new/{1}", "{1}", "/new/.{1}", "/new?from={1}"),
    r".*\.redirect": (
        "https://{host}",
        "/new{query}",
        "/new?from={1}#a{query}",
        "http://api.shop.test",
    ),
    r".*\.method": ("GET", "POST", "DELETE"),
    r".*\.header": ({"X-Tier": "gold"}, {"User-Agent": "*bot*"}, {"X-Session": "*"}),
    r".*\.cookie": ({"beta": "yes"}, {"sid": "*"}),
    r".*\.query": ({"lang": "de"}, {"sid": "a*"}),
    r".*\.sticky\.name": ("sid", "X-Session"),
    r".*\.sticky\.learn": ("id",),
    r".*\.sticky\.jwt_claim": ("sub",),
    r".*\.sticky\.regex": ("^/([^/]+)", "[a-z]+"),
    r".*\.answer\.text": ("fixed", "long " * 400),
    r".*\.answer\.type": ("application/json",),
    r".*\.files": ("../site",),
    r".*\.fallback": ("index.html",),
    r".*\.ending": (".html",),
    r".*\.realm": ("staff",),
    r".*\.users_file": (f"../{USERS_FILE}",),
    r".*\.(ca|client_ca)": ("../authority.pem",),
    r".*\.client_crl": ("../revoked.pem",),
    r".*\.certificate": ({"verify": "NONE"}, {"common_name": "shop.*"}, {"issuer": "CN=other"}),
    r".*\.certificate_regex": ({"names": "DNS:api"}, {"subject": "^O="}),
    r".*\.cert": ("../shop.test.pem",),
    r".*\.key": ("../shop.test.key",),
}
"""Values that the traffic can tell apart; the first pattern that matches an option applies."""

CHANCES = {
    r".*\.tls\.(cert|key|ca)|pool\.tls\.server_name|.*\.(per|rest|interval|backend)": 1.0,
    r".*\.tracing\.sample": 1.0,
    r"listener\.routes\.(try_)?timeout": 0.1,
    r".*timeout|listener\.timeouts.*|pool\.health": 1.0,
    r".*\.(client_ca|login_host)": 0.6,
    r".*\.access_log|.*\.routes\.pool|listener\.pool|pool\.sticky": 0.85,
    r".*\.(routes|http2|path)": 0.65,
    r".*\.(headers|trusted_proxies|access_log_format|set_request|failures)|pool\.protocol": 0.4,
    r"listener\.proxy_protocol_from": 1.0,
    r"pool\.hash_by": 0.5,
    r"pool\.old_proxy(\.(cookie|part|hash|server|server\.cookie))?": 0.6,
    r".*\.(limit|auth|cors|answer|unless|also|certificates)\.\w+": 0.4,
    r".*\.(map_cookies|realm|pass_password)": 0.4,
    r".*\.(tracing|trace|follow)": 0.25,
    r".*\.(tls|compress|strip_prefix|set_response|balance|same_site|split)": 0.25,
    r".*\.routes\.(path_regex|rewrite)": 0.25,
    r".*\.routes\.(answer|redirect|refuse|files|auth|unless|also)": 0.07,
    r"listener\.(limit|protocol)": 0.07,
}
"""How often an option is set. Timeouts always are, because a slow machine must not reach them."""

USUAL_CHANCE = 0.12
ITEMS_MAX = 3

RELOADED = {"routes", "headers", "compress", "trusted_proxies", "max_head", "access_log_format"}
"""The options of the listener that are drawn again for a reload."""


def _first(table: Mapping[str, Any], option: str) -> Any:
    return next((each for pattern, each in table.items() if re.fullmatch(pattern, option)), None)


def _fields(option: str, table: type[Table]) -> Iterator[tuple[str, FieldInfo]]:
    for name, field in table.model_fields.items():
        below = f"{option}.{paths.toml_key(name, field)}"
        if _first(LEFT_OUT, below) is None:
            yield below, field


def options(roots: Mapping[str, type[Table]] = ROOTS) -> dict[str, list[Any]]:
    """Return the values of each option that is drawn, by names such as `pool.sticky.by`."""
    found = {}
    for root, table in roots.items():
        for option, field in _fields(root, table):
            kind = paths.option(field)
            is_table = not isinstance(kind, ValueKind)
            found |= options({option: kind}) if is_table else {option: _values(option, field)}
    return found


def _values(option: str, field: FieldInfo) -> list[Any]:
    if listed := _first(VALUES, option):
        return list(listed)
    kind, accepted = paths.option(field), []
    for raw in _of_kind(kind):
        with suppress(ValueError):
            kind.read(raw, Path())
            accepted.append(raw)
    assert accepted, (
        f"expected values for {option}, which takes {kind.allowed}, but found none; "
        "in tests/peers/twins/compiled/configurations.py, add some to `VALUES`, or the option to"
        " `LEFT_OUT`"
    )
    return [raw for raw in accepted if raw != field.default] or accepted


def _of_kind(kind: ValueKind) -> list[Any]:
    if kind.value_range is not None:  # The most, so that no time runs out during a test.
        most = kind.value_range[1]
        return [most, show_duration(most), show_size(int(most))]
    if kind.allowed.startswith(("one of", "true")):
        return [json.loads(word) for word in re.findall(r'"[^"]+"|\d+|true|false', kind.allowed)]
    return []


def _tables(option: str, table: type[Table]) -> st.SearchStrategy[Document]:
    parts = []
    for below, field in _fields(option, table):
        kind = paths.option(field)
        is_table = not isinstance(kind, ValueKind)
        values = _tables(below, kind) if is_table else st.sampled_from(_values(below, field))
        if paths.is_many(field):
            values = st.lists(values, min_size=1, max_size=ITEMS_MAX)
        chance = 1.0 if field.is_required() else _first(CHANCES, below) or USUAL_CHANCE
        parts.append((below.rpartition(".")[2], chance, values))

    @st.composite
    def tables(draw: st.DrawFn) -> Document:
        dice = draw(st.randoms(use_true_random=True))
        return {key: draw(values) for key, chance, values in parts if dice.random() < chance}

    return tables()


@cache
def _drafts() -> st.SearchStrategy[list[Document]]:
    """Return a strategy for a listener, its edited form, and the pools."""
    listener, pool = _tables("listener", ListenerSettings), _tables("pool", PoolSettings)
    return st.tuples(listener, listener, *[pool] * len(POOLS)).map(list)


def draw_documents(number: int, folder: Path) -> tuple[Document, Document]:
    """Return the configurations of a seed before and after a reload.

    `folder` is where a node would have its file.
    """
    before, after = draw_drafts(number)
    return without_faults(before, folder), without_faults(after, folder)


def draw_drafts(number: int) -> tuple[Document, Document]:
    """Return the two configurations of a seed, including options that the loader refuses."""
    drawn = []

    @seed(number)
    @settings(
        max_examples=2,  # The first one is always the simplest.
        phases=[Phase.generate],
        database=None,
        deadline=None,
        suppress_health_check=list(HealthCheck),
    )
    @given(_drafts())
    def keep(tables: list[Document]) -> None:
        drawn.append(tables)

    keep()
    listener, other, *pools = drawn[-1]
    edited = {key: value for key, value in listener.items() if key not in RELOADED}
    edited |= {key: value for key, value in other.items() if key in RELOADED}
    if listener.get("protocol") == "tcp":
        edited = listener  # The loader would remove other options of the pools.
    if any("split" in route for each in (listener, edited) for route in each.get("routes", ())):
        rules = {"sticky": pools[0]["sticky"]} if "sticky" in pools[0] else {}
        pools[1] = {key: each for key, each in pools[1].items() if key != "sticky"} | rules
    return _document(listener, pools), _document(edited, pools)


def _document(listener: Document, pools: list[Document]) -> Document:
    document = deepcopy({"listener": [listener], "pool": dict(zip(POOLS, pools, strict=True))})
    _complete(document)
    named = json.dumps([listener, listener.get("pool", POOLS[0])])  # Other pools only cost time.
    document["pool"] = {name: pool for name, pool in document["pool"].items() if name in named}
    return document


def _complete(document: Document) -> None:
    """Add what is not drawn, and save options that the loader would nearly always refuse."""
    (listener,) = document["listener"]
    listener |= {"name": LISTENER, "bind": "127.0.0.1:0"}
    for route in listener.get("routes", ()):
        for other in [key for key in ACTIONS if key in route and key not in POOL_SPLIT_OR_FILES][
            :1
        ]:
            for key in {*ACTIONS} - {other}:
                route.pop(key, None)
        if "split" in route:
            route.pop("pool", None)
        if route.keys() & {"fallback", "listing"} and "files" in route:
            route.pop("pool", None)
            route.pop("split", None)
        if "path_regex" in route:
            route.pop("path", None)
            route.pop("strip_prefix", None)
        if "strip_prefix" in route and not route.get("path", "").startswith("/api"):
            route["path"] = "/api"
    for pool in document["pool"].values():
        if listener.get("protocol") == "tcp":
            pool.pop("max_connections", None)  # The client's idle connections would use it up.
        for number, backend in enumerate(pool["backend"], start=1):
            backend |= {"name": f"b{number}", "address": "unix:/nowhere"}
        if "hash_by" in pool and "sticky" not in pool:
            pool["balance"] = "rendezvous"
        if "sticky" in pool and pool.get("balance") == "least-sessions":
            pool["balance"] = "least-connections"  # Timers decide which sessions it has counted.
        for rule in pool.get("sticky", ()):
            if listener.get("protocol") == "tcp" and KINDS[rule["by"]].read_first_bytes:
                rule["by"] = "source-ip"  # Idle connections would get their backend by a time-out.
            if rule["by"] == "soap":
                rule["name"] = "{urn:app}sid"
            if KINDS[rule["by"]].default_name is None:
                rule.setdefault("name", "X-Session" if rule["by"] == "header" else "sid")
            if rule.get("partitioned"):
                rule["same_site"] = "none"
            if rule["by"] == "cookie" and pool.get("balance") == "rendezvous":
                del pool["balance"]  # It would choose by the cookie's key, which is random.


def without_faults(document: Document, folder: Path) -> Document:
    """Remove the options and tables in which the loader finds faults."""
    while faults := list(checks.faults(document)) or _faults_of_loader(document, folder):
        shown = re.match(r"[^ :]+", faults[0])[0]
        place = [int(part) if part.isdigit() else part for part in re.findall(r"[\w-]+", shown)]
        if place == ["listener", 0, "pool"]:  # It has lost its last route.
            document["listener"][0]["pool"] = POOLS[0]
            continue
        while not _remove(document, place):
            place.pop()
            assert len(place) > 2, f"a drawn configuration cannot be repaired: {faults[0]}"
    return document


def _faults_of_loader(document: Document, folder: Path) -> list[str]:
    try:
        parse(as_toml(document), directory=folder)
    except ConfigError as error:
        return list(error.faults)
    return []


def _remove(document: Document, place: paths.OptionPath) -> bool:
    """Remove a value, and a list that it leaves empty; return whether it was there."""
    try:
        above = document
        for part in place[:-1]:
            above = above[part]
        del above[place[-1]]
    except LookupError:
        return False
    return above != [] or _remove(document, place[:-1])


def places(value: Any, place: paths.OptionPath = ()) -> Iterator[paths.OptionPath]:
    """Yield the places of all values in a document, tables before their options."""
    if isinstance(value, dict | list):
        for key, each in value.items() if isinstance(value, dict) else enumerate(value):
            yield (*place, key)
            yield from places(each, (*place, key))


def as_toml(document: Document) -> str:
    tables = [("[[listener]]", each) for each in document["listener"]]
    tables += [(f"[pool.{name}]", each) for name, each in document["pool"].items()]
    return "".join(
        f"{title}\n" + "".join(f"{key} = {_inline(value)}\n" for key, value in table.items())
        for title, table in tables
    )


def _inline(value: Any) -> str:
    if isinstance(value, dict):
        pairs = (f"{paths.show((key,))} = {_inline(each)}" for key, each in value.items())
        return f"{{ {', '.join(pairs)} }}"
    return f"[{', '.join(map(_inline, value))}]" if isinstance(value, list) else json.dumps(value)
