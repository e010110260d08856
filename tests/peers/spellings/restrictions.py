"""Each way to close pages, as the routes of one host."""

from collections.abc import Callable
from typing import Any, NamedTuple

from tests.unit.kubernetes.translation.cluster import LOGIN, OFFICE, ingress, translated

Options = dict[str, Any]

CLOSED_PATHS: list[Options] = [
    {"path": "/admin"},
    {"path": "/wiki/Special:Export"},
    {"path": "/a%40b"},
    {"path_regex": r"^/v\d+/keys/"},
    {"path": "/team/*/pay,roll/*"},
    {"path": "/docs/secret.txt", "exact": True},
    {"path": "*%2B.key"},
]
INGRESS_PATHS = (
    "/admin /wiki/Special%3AExport /a@b /v2/keys /team/red/pay,roll "
    "/docs/secret.txt:Exact /open/private+.key:Exact"
)
OFFICE_NETWORK = ["10.0.0.0/8"]
ONE_A_DAY = {"requests": 1, "per": "1d", "group": "closed"}
"""A limit that closes its paths, once the trial has used up its request."""
NOBODY = {"auth": {"pool": "login", "path": "/admits-nobody"}}


class Restriction(NamedTuple):
    """`routes` gets the options that lead to a server. Clients put `prefix` before each path."""

    routes: Callable[[Options], list[Options]]
    listener: str = "specific"
    prefix: str = ""


def _refusing(**options: Any) -> Callable[[Options], list[Options]]:
    return lambda server: [*(path | options for path in CLOSED_PATHS), server]


def _requiring(**options: Any) -> Callable[[Options], list[Options]]:
    return lambda server: [*(path | server | options for path in CLOSED_PATHS), server]


def _office_first(server: Options) -> list[Options]:
    office = [path | server | {"from": OFFICE_NETWORK} for path in CLOSED_PATHS]
    return [*office, *_refusing(refuse=403)(server)]


def _below_app(open_route: Options) -> Callable[[Options], list[Options]]:
    closed = [
        {"path_regex": path["path_regex"].replace("^", "^/app")}
        if "path_regex" in path
        else path | {"path": "/app" + path["path"]}
        for path in CLOSED_PATHS
    ]
    return lambda server: [*(path | {"refuse": 403} for path in closed), open_route | server]


def _ingress(annotations: dict[str, str]) -> Callable[[Options], list[Options]]:
    made = translated(ingress("open", "/"), ingress("closed", INGRESS_PATHS, annotations))

    def routes(server: Options) -> list[Options]:
        found = [route.model_dump(by_alias=True, exclude_unset=True) for route in made.plain]
        for route in found:  # The servers of the test stand in for the Services.
            if route.pop("pool", None):
                route |= server | (NOBODY if "auth" in route else {})
        return found

    return routes


RESTRICTIONS = {
    "refuse": Restriction(_refusing(refuse=403)),
    "refuse-in-order": Restriction(_refusing(refuse=403), "ordered"),
    "answer": Restriction(_refusing(answer={"status": 404})),
    "only-get": Restriction(_refusing(method=["GET"], refuse=403)),
    "limit": Restriction(_requiring(limit=ONE_A_DAY), "only-limits"),
    "all-hosts": Restriction(lambda server: [server], "all-hosts"),
    "not-from": Restriction(_refusing(not_from=OFFICE_NETWORK, refuse=403)),
    "office-first": Restriction(_office_first),
    "also": Restriction(
        lambda server: [*({"also": [path], "refuse": 403} for path in CLOSED_PATHS), server]
    ),
    "unless": Restriction(lambda server: [server | {"unless": CLOSED_PATHS}], "without-refusals"),
    "users-file": Restriction(_requiring(users_file="users")),
    "auth": Restriction(_requiring(**NOBODY)),
    "auth-by-path": Restriction(
        lambda server: [server | {"auth": {"pool": "login", "path": "/admits-by-path"}}]
    ),
    "certificate": Restriction(_requiring(require_certificate=True), "tls"),
    "strip-prefix": Restriction(
        _below_app({"path": "/app", "strip_prefix": "/app"}), prefix="/app"
    ),
    "rewrite": Restriction(_below_app({"path": "/app/*", "rewrite": "/{1}"}), prefix="/app"),
    "ingress-allowlist": Restriction(_ingress(OFFICE), "ordered"),
    "ingress-denylist": Restriction(_ingress({"denylist-source-range": "127.0.0.0/8"}), "ordered"),
    "ingress-login": Restriction(_ingress(LOGIN), "ordered"),
}
