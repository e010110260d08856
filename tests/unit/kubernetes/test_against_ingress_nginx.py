"""Random Ingresses and requests, at a node and after an import, beside a model of ingress-nginx.

A request that the model refuses must reach no pods, and one that it serves must get the same
Service. `DIFFERENCES` has the exceptions that the manual states. `MESHLB_INGRESS_SETS=5000` draws
more sets of Ingresses, and `MESHLB_SEED` draws others.
"""

import copy
import fnmatch
import itertools
import json
import pathlib
import random
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

import pytest

from meshlb.config import parse
from meshlb.config.schema import Settings
from meshlb.foreign_syntax.source import UnreadableError
from meshlb.kubernetes.kinds import INGRESSES, Name
from meshlb.kubernetes.translation.config_map import ControllerConfig
from tests.unit.kubernetes import ingress_nginx_model as model
from tests.unit.kubernetes.cluster import PORT_80, Cluster
from tests.unit.kubernetes.comparison import SEED, SET_COUNT, Listener, services_in
from tests.unit.kubernetes.ingress_nginx_model import Client, Ingress, Path
from tests.unit.migration.importing import imported

REQUESTS_PER_SET = 60

HOSTS = "a.x.test", "a.x.test", "a.x.test", "*.x.test", ""
PLAIN_PATHS = "/", "/", "/api", "/api", "/api/", "/api/v1", "/a", "/admin"
CLASHING_PATHS = "/", "/api", "/api", "/api/", "/api/"
"""The plain paths of every third set, so that two Ingresses often have both spellings."""
STAR_PATHS = "/*", "/api/*", "/*.html", "/api*"
REGEX_PATHS = "/(.*)", "/api(/|$)(.*)", "/api/v[0-9]", "/.*html"
REQUEST_HOSTS = "a.x.test", "a.x.test", "a.x.test", "b.x.test", "other.test"
REQUEST_PATHS = (
    *("/", "/a", "/a/b", "/admin", "/admin/a.html", "/a.html", "/other", "/API/a"),
    *("/api", "/api/", "/api/a", "/api/a.html", "/api-docs", "/api/v1", "/api/v1/a", "/api/v12"),
)
LOGINS = "http://login.test/staff", "http://login.test/admins"
NETWORKS = "10.0.0.0/8", "10.6.0.0/16", "192.0.2.0/24"
CLIENTS = [
    Client(address, frozenset(logins))
    for address in ("10.0.0.1", "10.6.0.1", "192.0.2.1")
    for logins in ((), LOGINS[:1], LOGINS[1:], LOGINS)
]
ANNOTATIONS = (
    (0.25, {"whitelist-source-range": NETWORKS}),
    (0.12, {"denylist-source-range": NETWORKS}),
    (0.25, {"auth-url": LOGINS}),
    (0.15, {"satisfy": ["any"]}),
    (0.12, {"use-regex": ["true"]}),
    (0.10, {"rewrite-target": ["/", "/$1", "/api"]}),
    (0.06, {"permanent-redirect": ["https://elsewhere.test/"]}),
    (0.05, {"configuration-snippet": ["return 403;"]}),
    (0.04, {"auth-type": ["basic"], "auth-secret": ["missing"]}),
    (0.08, {"ssl-passthrough": ["true"]}),
    (0.10, {"canary": ["true"], "canary-weight": ["50"]}),
)
"""The probability of each group of annotations, and their possible values."""
ACCESS_RULES = {
    *("whitelist-source-range", "denylist-source-range"),
    *("auth-url", "auth-type", "configuration-snippet"),
}
CONFIG_KEYS = {
    "whitelist-source-range": NETWORKS,
    "denylist-source-range": NETWORKS,
    "global-auth-url": LOGINS,
}


def draw_ingress(rng: random.Random, name: str, plain_paths: tuple[str, ...]) -> Ingress:
    """Draw an Ingress. Each of its paths has its own Service, so an answer names the path."""
    annotations = {
        key: rng.choice(values)
        for probability, group in ANNOTATIONS
        if rng.random() < probability
        for key, values in group.items()
    }
    ingress = Ingress(rng.choice(("shop", "shop", "shop", "blog")), name, annotations, {})
    services = (f"{name}-s{number}" for number in itertools.count())
    has_regexes = annotations.keys() & {"use-regex", "rewrite-target"}
    for host in rng.sample(HOSTS, rng.choice((0, 1, 1, 1, 1, 1, 1, 2, 2))):
        paths = ingress.rules[host] = []
        for _ in range(rng.choice((0, 1, 1, 1, 1, 2, 2, 3)) or ingress.is_canary):
            if rng.random() < (0.5 if has_regexes else 0.15):
                text = rng.choice(REGEX_PATHS if has_regexes else STAR_PATHS)
                kind = "ImplementationSpecific"
            elif rng.random() < 0.04:
                text = "/api//"
                kind = "ImplementationSpecific"  # Kubernetes accepts `//` in no other type.
            else:
                text = rng.choice(plain_paths)
                kind = rng.choice(("Prefix", "Prefix", "Exact", "ImplementationSpecific"))
            paths.append(Path(text, kind, next(services)))
    if not ingress.is_canary and (not ingress.rules or rng.random() < 0.15):
        ingress.default_service = next(services)
    return ingress


def manifest_of(ingress: Ingress, position: int) -> dict[str, Any]:
    def backend(service: str) -> dict[str, Any]:
        return {"service": {"name": service, "port": {"number": 80}}}

    spec: dict[str, Any] = {"ingressClassName": "nginx", "rules": []}
    for host, paths in ingress.rules.items():
        listed = [
            {"path": p.text, "pathType": p.kind, "backend": backend(p.service)} for p in paths
        ]
        rule = {"host": host, "http": listed and {"paths": listed}}
        spec["rules"].append({key: value for key, value in rule.items() if value})
    if ingress.default_service:
        spec["defaultBackend"] = backend(ingress.default_service)
    metadata = {
        "namespace": ingress.namespace,
        "name": ingress.name,
        "uid": ingress.name,
        "creationTimestamp": f"2026-01-0{position + 1}T00:00:00Z",
        "annotations": {
            f"nginx.ingress.kubernetes.io/{key}": text for key, text in ingress.annotations.items()
        },
    }
    return {"kind": "Ingress", "metadata": metadata, "spec": spec}


def node_settings(
    manifests: list[dict[str, Any]], config: Mapping[str, str], folder: pathlib.Path
) -> Settings:
    cluster = Cluster(folder, allows_snippets=True)
    cluster.translator.use_config(ControllerConfig.from_data(config))
    for manifest in manifests:
        namespace = manifest["metadata"]["namespace"]
        cluster.objects.ingresses[Name(namespace, manifest["metadata"]["name"])] = INGRESSES.trim(
            manifest
        )
        for service in services_in(json.dumps(manifest)):
            cluster.objects.services[Name(namespace, service)] = PORT_80
    # These listeners have the routes of all sites in one list, but a node looks up the site.
    settings = cluster.settings()
    listeners = tuple(each.model_copy(update={"routes": ()}) for each in settings.listeners)
    return settings.model_copy(update={"listeners": listeners})


@dataclass
class Case:
    """A request, with the answers of the model (`expected`) and of meshlb (`actual`)."""

    ingresses: list[Ingress]
    controller: model.Controller
    is_import: bool
    has_tls: bool
    host: str
    path: str
    client: Client
    actual: str | set[str]

    def __post_init__(self) -> None:
        self.server = self.controller.server_for(self.host)
        passthrough = self.server.passthrough_location(self.host) if self.has_tls else None
        self.is_passed_through = passthrough is not None
        self.location = passthrough or self.server.location_for(self.path)
        self.expected = model.answer(self.location, self.client)
        if passthrough:
            self.expected = {passthrough.service} if passthrough.service else model.NOT_FOUND

    @property
    def reaches_pods(self) -> bool:
        return isinstance(self.actual, set)

    @property
    def is_alike(self) -> bool:
        return self.actual == self.expected or not (
            self.reaches_pods or isinstance(self.expected, set)
        )

    @property
    def at_host(self) -> list[Ingress]:
        """The host's Ingresses, other than canaries."""
        name = self.server.name
        return [each for each in self.ingresses if name in each.rules and not each.is_canary]

    def paths(self) -> Iterator[tuple[Ingress, Path]]:
        for ingress in self.at_host:
            for path in ingress.rules[self.server.name]:
                yield ingress, path

    @property
    def is_plain_passthrough(self) -> bool:
        """Whether the host has only one Ingress, which serves `/` to everybody."""
        return len(self.at_host) == 1 and any(
            path.text == "/"
            and path.kind != "Exact"
            and not self.controller.settings(owner).keys() & {*ACCESS_RULES, "permanent-redirect"}
            for owner, path in self.paths()
        )

    def passes_location(self, *, with_any_login: bool = False) -> bool:
        """Return whether no access rule of the model's location keeps the client from its pods."""
        client = self.client._replace(logins=frozenset(LOGINS)) if with_any_login else self.client
        settings = self.location.annotations
        has_pods = self.location.service and "permanent-redirect" not in settings
        return not (has_pods and model.refusal(settings, client))

    def with_locations(self, locations: list[model.Location]) -> Case:
        """Return the same request at a server that has only these locations."""
        server = copy.copy(self.server)
        server.locations = locations
        controller = copy.copy(self.controller)
        controller.servers = {**controller.servers, server.name: server}
        return replace(self, controller=controller)

    def refusal_of(self, ingress: Ingress) -> str:
        return model.refusal(self.controller.settings(ingress), self.client)

    @property
    def bypasses_own_rules(self) -> bool:
        """Whether the client reaches a Service whose own Ingress refuses it."""
        names = {service.partition("-")[0] for service in self.actual} if self.reaches_pods else ()
        return any(
            ingress.name in names and self.refusal_of(ingress) not in ("", "redirect")
            for ingress in self.ingresses
            if not ingress.is_canary
        )

    def follows(self, ingress: Ingress, path: Path) -> bool:
        """Return whether meshlb's answer is that of a path, or a refusal of its Ingress."""
        if self.refusal_of(ingress):
            return not self.reaches_pods
        return self.reaches_pods and path.service in self.actual

    def __str__(self) -> str:
        scheme = "https" if self.has_tls else "http"
        return "\n".join(
            (
                f"{scheme}://{self.host}{self.path} from {self.client.address}"
                f" {sorted(self.client.logins)}: expected {self.expected}, got {self.actual}",
                *(
                    f"  {each.namespace} {each.annotations} {each.default_service}"
                    f" { {host: [*map(' '.join, paths)] for host, paths in each.rules.items()} }"
                    for each in self.ingresses
                ),
                f"  ConfigMap: {self.controller.config}",
            )
        )


def no_redirect_adds_a_slash(case: Case) -> bool:
    """`/api` is routed like any other path, even if the host has `/api/`."""
    slash = f"{case.path}/"
    others = [each for each in case.server.locations if each.path != slash]
    has_prefix = any(each.path == slash and not each.is_exact for each in case.server.locations)
    if has_prefix and is_as_stated(replace(case, path=f"{slash}below")):
        return True
    # An exact `/api/` with access rules closes `/api` too.
    with_slash = replace(case, path=slash)
    closing = with_slash.location
    if (
        closing
        and closing.is_exact
        and closing.annotations.keys() & ACCESS_RULES
        and with_slash.is_alike
    ):
        return True
    return is_as_stated(case.with_locations(others))


def both_spellings_share_a_prefix(case: Case) -> bool:
    """One of `/api` and `/api/` serves the requests of both, if they pass the rules of both."""
    rivals = case.server.rivals_of(case.location)
    for serving, other in itertools.permutations(rivals, 2):
        rest = [each for each in case.server.locations if each.service != other.service]
        if not is_as_stated(case.with_locations(rest)):
            continue
        # The request for exactly one of the two texts needs to pass only the rules of that path.
        if not case.reaches_pods or (case.location.is_exact and case.passes_location()):
            return True
        replaces_login = "auth-url" in serving.annotations and not case.location.is_exact
        logins = frozenset(LOGINS) if replaces_login else case.client.logins
        refusal = model.refusal(other.annotations, case.client._replace(logins=logins))
        if refusal in ("", "redirect"):
            return True
    return False


def double_slash_counts_as_one(case: Case) -> bool:
    """`/api//` gets the requests for `/api`, unless that bypasses an access rule."""
    return not case.server.has_regexes and any(
        path.text.endswith("//")
        and f"{case.path}/".startswith(path.text[:-1])
        and case.follows(owner, path)
        and (not case.reaches_pods or case.passes_location())
        for owner, path in case.paths()
    )


def star_matches_any_characters(case: Case) -> bool:
    """A path with `*` serves a request that passes the rules of both paths, or refuses it."""
    if case.server.has_regexes:
        return False
    for owner, path in case.paths():
        if "*" in path.text and fnmatch.fnmatchcase(case.path, path.text):
            if case.refusal_of(owner) and not case.reaches_pods:
                return True
            # A login of its own replaces that of a path which contains the whole pattern.
            replaces_login = "auth-url" in owner.annotations and f"{path.text}/".startswith(
                case.location.path
            )
            if case.follows(owner, path) and case.passes_location(with_any_login=replaces_login):
                return True
    return False


def untyped_path_covers_its_beginning(case: Case) -> bool:
    """The access rules of an `ImplementationSpecific` `/api` also refuse `/api-docs`."""
    return not (case.reaches_pods or case.server.has_regexes) and any(
        path.kind == "ImplementationSpecific"
        and case.path.startswith(path.text)
        and not f"{case.path}/".startswith(f"{path.text.rstrip('/')}/")
        and case.refusal_of(owner) not in ("", "redirect")
        for owner, path in case.paths()
    )


def restricted_prefix_counts_with_a_slash(case: Case) -> bool:
    """At a host with regexes, `/api/a` gets the Service of `/api`, and the refusals of both."""
    return case.server.has_regexes and any(
        path.kind != "Exact"
        and re.match(f"(?i){path.text}/", case.path)
        and "use-regex" not in owner.annotations
        and (
            case.controller.settings(owner).keys() & ACCESS_RULES
            or any(each[:2] == (path.text, "Exact") for each in owner.rules[case.server.name])
        )
        and (case.location.path, case.location.is_exact) != (path.text, False)
        and case.location.path != f"{path.text}/"
        and case.follows(owner, path)
        and (case.passes_location() or not case.reaches_pods)
        for owner, path in case.paths()
    )


def exact_root_stays_exact(case: Case) -> bool:
    """At a host with regexes, an exact `/` gets the requests for `/`, with its own rules."""
    return (case.server.has_regexes and case.path == "/") and any(
        path[:2] == ("/", "Exact") and case.follows(owner, path) for owner, path in case.paths()
    )


def root_without_a_host_precedes_default_backend(case: Case) -> bool:
    """A rule for `/` without a host wins over an Ingress that has only a `defaultBackend`."""
    owner = case.location.owner
    has_root = any(path.text == "/" and path.kind != "Exact" for _, path in case.paths())
    if owner is None or owner.rules or not has_root:
        return False
    with_rules = [ingress for ingress in case.ingresses if ingress.rules]
    return is_as_stated(
        replace(case, controller=model.Controller(with_rules, case.controller.config))
    )


def default_backend_next_to_rules_without_a_host(case: Case) -> bool:
    """The `defaultBackend` of such an Ingress gets the requests that ingress-nginx answers 404."""
    return case.location.owner is None and any(
        case.follows(owner, Path("/", "Prefix", owner.default_service)) for owner in case.at_host
    )


def host_without_paths_uses_a_wider_host(case: Case) -> bool:
    """The requests for a host without paths and access rules go to a wider host."""
    if case.expected != model.NOT_FOUND or not case.server.name or any(case.paths()):
        return False
    wider = copy.copy(case.controller)
    wider.servers = {name: each for name, each in wider.servers.items() if each is not case.server}
    return is_as_stated(replace(case, controller=wider))


def passthrough_is_terminated(case: Case) -> bool:
    """TLS is routed like plain HTTP if passthrough would bypass a rule, or it has no `/`."""
    return (
        case.is_passed_through
        and not case.is_plain_passthrough
        and is_as_stated(replace(case, has_tls=False))
    )


def passthrough_redirects_plain_http(case: Case) -> bool:
    """An import redirects to HTTPS for `ssl-passthrough`; a node does if it terminates TLS."""
    return (
        case.server.has_passthrough
        and case.actual == f"https://{case.host}{case.path}"
        and (case.is_import or not case.is_plain_passthrough)
    )


def node_passes_a_wildcard_through(case: Case) -> bool:
    """A node also passes TLS through for a wildcard host, unless that bypasses a rule."""
    if case.is_import or not case.has_tls or "*" not in case.server.name:
        return False
    root = case.server.passthrough_location(case.server.name)
    if root is None or case.actual != {root.service} or case.refusal_of(root.owner):
        return False
    return case.passes_location() or case.location.owner.namespace != root.owner.namespace


def canary_of_another_namespace_is_left_out(case: Case) -> bool:
    """The requests are routed as if that canary did not exist."""
    canary = case.location.canary
    if canary is None or canary.namespace == case.location.owner.namespace:
        return False
    others = [ingress for ingress in case.ingresses if ingress is not canary]
    controller = model.Controller(others, case.controller.config)
    return is_as_stated(replace(case, ingresses=others, controller=controller))


def import_closes_for_rules_in_the_config_map(case: Case) -> bool:
    """An import does not convert the ConfigMap's access rules, so it refuses everybody."""
    return case.is_import and bool(case.controller.config) and not case.reaches_pods


def closed_path_is_closed_in_other_spellings(case: Case) -> bool:
    """`/API/a` and `/api/` are treated like `/api/a` and `/api`, if those have access rules."""
    for path in {case.path.lower(), case.path.rstrip("/") or "/"} - {case.path}:
        respelled = replace(case, path=path)
        rules = respelled.location.annotations if respelled.location else {}
        logins = {each.get("auth-url") for each in (rules, case.location.annotations)}
        if case.actual == "403" and len(logins - {None}) > 1:
            return True  # No request can pass two different logins.
        if case.reaches_pods:
            is_tightened = case.passes_location() and any(
                each.service in case.actual
                and case.controller.settings(owner).keys() & ACCESS_RULES
                for owner, each in case.paths()
            )
        else:
            is_tightened = case.actual in ("401", "403", "503")  # 503: its Ingress is rejected.
        if is_tightened and is_as_stated(respelled):
            return True
    return False


DIFFERENCES = (
    both_spellings_share_a_prefix,
    double_slash_counts_as_one,
    star_matches_any_characters,
    untyped_path_covers_its_beginning,
    restricted_prefix_counts_with_a_slash,
    exact_root_stays_exact,
    root_without_a_host_precedes_default_backend,
    default_backend_next_to_rules_without_a_host,
    host_without_paths_uses_a_wider_host,
    passthrough_is_terminated,
    passthrough_redirects_plain_http,
    node_passes_a_wildcard_through,
    canary_of_another_namespace_is_left_out,
    import_closes_for_rules_in_the_config_map,
    closed_path_is_closed_in_other_spellings,
)


def is_as_stated(case: Case) -> bool:
    # No difference excuses that, but ingress-nginx applies no rules to passthrough either.
    if case.bypasses_own_rules and not (case.is_passed_through and case.is_alike):
        return False
    is_alike = case.is_alike and not (case.reaches_pods and case.server.rivals_of(case.location))
    if case.location is None:  # The other differences are about a location.
        return is_alike or no_redirect_adds_a_slash(case)
    return is_alike or any(difference(case) for difference in DIFFERENCES)


def cases_of(seed: str, folder: pathlib.Path, *, is_import: bool) -> Iterator[Case]:
    """Draw a set of Ingresses, and yield requests for it."""
    rng = random.Random(seed)
    paths = rng.choice((PLAIN_PATHS, PLAIN_PATHS, CLASHING_PATHS))
    numbers = rng.sample(range(4), 4 if paths is CLASHING_PATHS else rng.randint(1, 4))
    ingresses = [draw_ingress(rng, f"i{number}", paths) for number in numbers]
    config = {key: rng.choice(texts) for key, texts in CONFIG_KEYS.items() if rng.random() < 0.07}
    try:
        controller = model.Controller(ingresses, config)
    except model.DuplicateLocationError:
        return
    manifests = [manifest_of(ingress, position) for position, ingress in enumerate(ingresses)]
    rng.shuffle(manifests)
    if is_import:
        config_map = {"kind": "ConfigMap", "metadata": {"name": "ingress-nginx"}, "data": config}
        text = json.dumps(
            {"apiVersion": "v1", "kind": "List", "items": [*manifests, config_map]}, indent=1
        )
        try:
            settings = parse(imported(text).text, directory=folder)
        except UnreadableError:
            servers = controller.servers.values()
            assert not any(each.service for server in servers for each in server.locations)
            return
    else:
        settings = node_settings(manifests, config, folder)

    listeners = [Listener(settings, listener) for listener in settings.listeners]
    for _ in range(REQUESTS_PER_SET if listeners else 0):
        listener = rng.choice(listeners)
        request = rng.choice(REQUEST_HOSTS), rng.choice(REQUEST_PATHS), rng.choice(CLIENTS)
        if listener.is_tcp and not listener.pools.passthrough_target(request[0]):
            continue  # An import has another port for the hosts whose TLS it terminates.
        actual = listener.answer(*request)
        yield Case(ingresses, controller, is_import, listener.has_tls, *request, actual)


@pytest.mark.parametrize("is_import", [False, True], ids=["node", "import"])
def test_requests_end_where_they_do_with_ingress_nginx(
    tmp_path: pathlib.Path, is_import: bool
) -> None:
    for number in range(SET_COUNT):
        for case in cases_of(f"{SEED}-{number}", tmp_path, is_import=is_import):
            assert is_as_stated(case), f"set {number}: {case}"
