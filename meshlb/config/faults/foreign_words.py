"""Lists the words of HAProxy, nginx and Traefik that people write into a meshlb file from memory.

The option with the closest spelling often means something else, as `resolvers` does for `servers`.
So each word leads to an example, which a test loads. The words are never accepted as options.
"""

from fnmatch import fnmatchcase
from typing import Final, Literal

from meshlb.records import dataclass

TOP: Final = ""
LISTENER: Final = "listener"
ROUTE: Final = "listener.routes"
POOL: Final = "pool"
BACKEND: Final = "pool.backend"
BALANCE: Final = "pool.balance"
"""The place of a value of `balance`. As a key, the same word may mean something else."""


@dataclass(frozen=True, slots=True)
class Translation:
    """The meshlb option for some foreign words.

    A table is named by its header without the pool's name, such as `pool.health`.
    """

    words: str
    """The foreign keys or values, separated by spaces. Case, `-` and `_` do not matter."""
    table: str
    """The table to which the example belongs."""
    example: str
    """Lines of TOML that do what the words ask for."""
    found_in: tuple[str, ...] = (TOP, "listener*", "pool*")
    """Patterns of the tables in which the words have this meaning."""
    purpose: str = ""
    """What the example is for, if the words can also mean something else."""
    is_easily_lost: bool = False
    """Whether a site seems to work without this, as it does without stickiness or access rules."""
    note: str = ""
    """What else the reader must know, or the example would do less than they expect."""
    access: Literal["admit", "refuse", "either", "match"] | None = None
    """What the example does with clients from the listed networks, if it is about networks."""


_ONE_BACKEND: Final = 'backend = [{ name = "s1", address = "10.0.1.1:9001" }]'
_SEEDS: Final = 'join = ["10.0.0.1:7946", "10.0.0.2:7946"]'
_BACKEND_TLS: Final = 'tls = { ca = "ca.pem" }'
_HTTPS_NOTE: Final = f"for HTTPS backends, the pool also needs `{_BACKEND_TLS}`"
_IN_ROUTES: Final = (f"{ROUTE}*",)
_REFUSAL_NOTE: Final = (
    "put it above each route to protect, with the same `host`, `host_regex`, `path`, `exact` and"
    " `path_regex`"
)
_WHOLE_SITE_NOTE: Final = (
    "for the whole site, `from` under [[listener]] admits networks, and `not_from` refuses them"
)
_ADMIT_NETWORKS: Final = 'from = ["10.0.0.0/8"]'
_ADMIT_WORDS: Final = "allow whitelist allowlist ipAllowList ipWhiteList sourceRange"
_REFUSE_WORDS: Final = "deny blacklist blocklist denylist"
_SITE_TLS: Final = 'tls = { cert = "site.pem", key = "site.key" }'
_STICKY_BY_ADDRESS: Final = 'sticky = [{ by = "source-ip" }]'

TRANSLATIONS: Final = (
    Translation(
        "frontend frontends listen server servers entryPoints http routers middlewares",
        LISTENER,
        'name = "web"\nbind = "0.0.0.0:80"\npool = "app"',
        found_in=(TOP,),
        note="the backends go under [pool.app]",
    ),
    Translation(
        "backend backends upstream upstreams service services",
        POOL,
        _ONE_BACKEND,
        found_in=(TOP,),
        note=_HTTPS_NOTE,
    ),
    Translation("peers peer", "cluster", _SEEDS, found_in=("*",)),
    Translation("nodes members seeds", "cluster", _SEEDS, found_in=("cluster",)),
    Translation("listen port address", "cluster", 'bind = "10.0.0.1:7946"', found_in=("cluster",)),
    Translation("listen port address", LISTENER, 'bind = "0.0.0.0:80"', found_in=(LISTENER,)),
    Translation(
        "backend default_backend use_backend upstream proxy_pass service",
        LISTENER,
        'pool = "app"',
        found_in=(LISTENER,),
    ),
    Translation(
        "backend use_backend upstream proxy_pass service", ROUTE, 'pool = "app"', found_in=(ROUTE,)
    ),
    Translation(
        "mode",
        LISTENER,
        'protocol = "tcp"',
        found_in=(LISTENER, POOL),
        purpose="for TCP rather than HTTP",
    ),
    Translation(
        "server servers upstream upstreams loadBalancer",
        POOL,
        _ONE_BACKEND,
        found_in=(POOL,),
        note=_HTTPS_NOTE,
    ),
    Translation("host ip port", BACKEND, 'address = "10.0.1.1:9001"', found_in=(BACKEND,)),
    Translation("url", BACKEND, 'address = "10.0.1.1:9001"', found_in=(BACKEND,), note=_HTTPS_NOTE),
    Translation(
        "location locations router routers rule server_name",
        ROUTE,
        'host = "shop.example"\npath = "/api"\npool = "app"',
        found_in=(LISTENER, ROUTE),
    ),
    Translation("client_max_body_size", ROUTE, 'max_body = "10MiB"\npool = "app"'),
    Translation(
        "sticky stickiness cookie affinity",
        POOL,
        'sticky = [{ by = "cookie" }]',
        is_easily_lost=True,
    ),
    Translation("ip_hash stick_on stick_table", POOL, _STICKY_BY_ADDRESS, is_easily_lost=True),
    Translation(
        "source src",
        POOL,
        _STICKY_BY_ADDRESS,
        found_in=(BALANCE, "pool.sticky"),
        is_easily_lost=True,
    ),
    Translation(
        "source src",
        ROUTE,
        'from = ["10.0.0.0/8"]',
        found_in=(ROUTE,),
        purpose="to apply this route only to some networks",
        is_easily_lost=True,
        note=(
            "`from` is only a condition, so other clients go to other routes; if those must be"
            f" refused, add a route with `not_from` and `refuse = 403`, {_REFUSAL_NOTE}"
        ),
        access="match",
    ),
    Translation(
        "source src",
        LISTENER,
        _ADMIT_NETWORKS,
        purpose="to admit only some networks",
        is_easily_lost=True,
        note=f"for stickiness, the pool needs `{_STICKY_BY_ADDRESS}`",
        access="admit",
    ),
    Translation("leastconn", POOL, 'balance = "least-connections"'),
    Translation("roundrobin wrr", POOL, 'balance = "round-robin"'),
    Translation(
        "health check httpchk healthCheck",
        POOL,
        'health = { path = "/healthz" }',
        is_easily_lost=True,
    ),
    Translation("maxconn max_conns", POOL, "max_connections = 100", found_in=("pool*",)),
    Translation("maxconn worker_connections global", LISTENER, "max_connections = 4096"),
    Translation("timeout_client keepalive_timeout", LISTENER, 'timeouts = { idle = "30s" }'),
    Translation("timeout_connect proxy_connect_timeout", POOL, 'connect_timeout = "5s"'),
    Translation("timeout_server proxy_read_timeout", POOL, 'response_timeout = "30s"'),
    Translation(
        "tls ssl https",
        POOL,
        _BACKEND_TLS,
        found_in=("pool*",),
        purpose="for TLS to the backends",
        is_easily_lost=True,
        note="for HTTPS to clients, `tls` with `cert` and `key` belongs under [[listener]]",
    ),
    Translation(
        "tls ssl https crt certFile keyFile ssl_certificate ssl_certificate_key",
        LISTENER,
        _SITE_TLS,
        is_easily_lost=True,
    ),
    Translation(
        "cert key",
        LISTENER,
        _SITE_TLS,
        found_in=(TOP, POOL, BACKEND),
        purpose="for HTTPS to clients",
        is_easily_lost=True,
        note="only a client certificate for the backends belongs in the pool's `tls`",
    ),
    Translation(
        "ca ca_file ssl_client_certificate clientAuth",
        "listener.tls",
        'client_ca = "ca.pem"',
        found_in=(LISTENER, "listener.tls"),
        purpose="to require client certificates",
        is_easily_lost=True,
    ),
    Translation(
        _ADMIT_WORDS,
        ROUTE,
        'not_from = ["10.0.0.0/8"]\nrefuse = 403',
        found_in=_IN_ROUTES,
        purpose="to admit only some networks",
        is_easily_lost=True,
        note=f"{_REFUSAL_NOTE}; {_WHOLE_SITE_NOTE}",
        access="admit",
    ),
    Translation(
        _ADMIT_WORDS,
        LISTENER,
        _ADMIT_NETWORKS,
        purpose="to admit only some networks",
        is_easily_lost=True,
        access="admit",
    ),
    Translation(
        "acl",
        ROUTE,
        "refuse = 403",
        purpose="to restrict a path",
        is_easily_lost=True,
        note=(
            "in that route, list the networks to refuse as `from`, or the only ones to admit as"
            f" `not_from`; {_REFUSAL_NOTE}; {_WHOLE_SITE_NOTE}"
        ),
        access="either",
    ),
    Translation(
        _REFUSE_WORDS,
        ROUTE,
        'from = ["192.0.2.0/24"]\nrefuse = 403',
        found_in=_IN_ROUTES,
        purpose="to refuse some networks",
        is_easily_lost=True,
        note=(
            f"{_REFUSAL_NOTE}; to refuse all others, list the admitted networks as `not_from`;"
            f" {_WHOLE_SITE_NOTE}"
        ),
        access="refuse",
    ),
    Translation(
        _REFUSE_WORDS,
        LISTENER,
        'not_from = ["192.0.2.0/24"]',
        purpose="to refuse some networks",
        is_easily_lost=True,
        note="to refuse all others, list the admitted networks as `from`",
        access="refuse",
    ),
    Translation(
        "auth_basic auth_basic_user_file basicAuth digestAuth userlist users_file",
        ROUTE,
        'users_file = "users"\npool = "app"',
        is_easily_lost=True,
        note="each route to protect needs its own `users_file`",
    ),
    Translation(
        "auth auth_request auth_url forwardAuth",
        ROUTE,
        'auth = { pool = "login", path = "/verify" }\npool = "app"',
        purpose="to ask a login service",
        is_easily_lost=True,
        note="each route to protect needs its own `auth`, or a `users_file` for passwords",
    ),
)
"""The first row that has a word, and fits the table in which it was found, applies."""


def translate(word: str, *, found_in: str) -> Translation | None:
    """Return the translation of a key or value in the table `found_in`, if it has one."""
    for translation in TRANSLATIONS:
        has_word = _plain(word) in _plain(translation.words).split()
        if has_word and any(fnmatchcase(found_in, pattern) for pattern in translation.found_in):
            return translation
    return None


def _plain(word: str) -> str:
    """Return a spelling in which `health_check` and `healthCheck` are the same."""
    return word.lower().replace("-", "").replace("_", "")
