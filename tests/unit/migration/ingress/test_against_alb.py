"""Random Ingresses and requests after an import, beside a model of an AWS ALB.

A request that the model keeps out must reach no pods. One that it serves must get the same Service,
unless it is closed or its rule has the note `ROUTE LOST`. A group without any restriction is never
closed. `MESHLB_INGRESS_SETS=5000` draws more sets of Ingresses, and `MESHLB_SEED` draws others.
"""

import itertools
import json
import pathlib
import random
import re
from collections.abc import Iterator
from typing import Any

from meshlb.config import parse
from meshlb.foreign_config.notes import CLOSED, ROUTE_LOST
from meshlb.foreign_config.source import UnreadableError
from tests.unit.kubernetes.comparison import SEED, SET_COUNT, Listener, services_in
from tests.unit.kubernetes.ingress_nginx_model import Client
from tests.unit.migration.importing import imported
from tests.unit.migration.ingress import alb_model as model
from tests.unit.migration.ingress.alb_model import PREFIX, Manifest, Request, Rule

REQUESTS_PER_SET = 60
CLOSED_STATUS = "403"
"""The answer of a closed route; no action that is drawn has this status."""

HOSTS = "a.x.test", "a.x.test", "a.x.test", "", "", "*.x.test", "*.test", "b.x.test", "*.a.x.test"
PLAIN_PATHS = "/", "/", "/", "/api", "/api", "/api/", "/api/v1", "/API", "/a"
PATTERNS = (
    *("", "/*", "/*", "/api/*", "/api*", "/*.js", "/*/v1", "/*/v1/*", "/a*/*", "/.*"),
    *("/api/v?", "/?pi/*", "/*?", "/api/**"),
)
REGEXES = "/.*", "/^/api/.*", "/^/api/v[0-9]$", "/api", r"/\.js$"
REQUEST_HOSTS = (
    *("a.x.test", "a.x.test", "a.x.test", "A.x.test", "b.x.test", "c.x.test", "x.test"),
    *("c.a.x.test", "d.c.a.x.test", "other.example"),
)
REQUEST_PATHS = (
    *("/", "/a", "/a/v1", "/a.js", "/A.JS", "/.env", "/other", "/API", "/API/v1", "/api-docs"),
    *("/api", "/api/", "/api/a.js", "/api/v1", "/api/V1", "/api/v1/", "/api/v1/a.js", "/api/v12"),
)
NETWORKS = "10.0.0.0/8", "0.0.0.0/0"
SCHEMES = "internet-facing", "internet-facing", "internet-facing", "internal"
ANNOTATIONS = (
    (0.85, "group.name", ["all"] * 6 + ["other"]),
    (0.40, "group.order", ["-1", "2", "10"]),
    (0.90, "scheme", ["internet-facing"] * 30 + ["internal"]),
    (0.04, "inbound-cidrs", NETWORKS),
    (0.12, "auth-type", ["oidc", "oidc", "none"]),
    (0.08, "use-regex-path-match", ["true"]),
    (0.08, "ssl-redirect", ["443"]),
    (0.10, "certificate-arn", ["arn"]),
)
"""The probability of each annotation, and its possible values."""
LISTEN_PORTS = "", '[{"HTTP": 80}]', '[{"HTTPS": 443}]', '[{"HTTP": 80}, {"HTTPS": 443}]'
PARAMETERS = (
    (0.25, "scheme", SCHEMES),
    (0.15, "group", [{"name": "all"}, {"name": "other"}]),
    (0.05, "inboundCIDRs", [[network] for network in NETWORKS]),
    (0.04, "sslRedirectPort", ["443"]),
    (0.04, "certificateArn", [["arn"]]),
)
ACTIONS = (
    *[{"type": "fixed-response", "fixedResponseConfig": {"statusCode": "410"}}] * 3,
    {"type": "fixed-response", "fixedResponseConfig": {"statusCode": "200", "messageBody": "ok"}},
    {"type": "redirect", "redirectConfig": {"host": "new.example"}},
    {"type": "redirect", "redirectConfig": {"host": "new.example", "path": "/v2/#{path}"}},
    {"type": "redirect", "redirectConfig": {"host": "a.x.test", "port": "443"}},
    {"type": "redirect", "redirectConfig": {"path": "/#{port}/login"}},
    {"type": "redirect", "redirectConfig": {"protocol": "HTTPS", "port": "443"}},
    {"type": "forward"},
    {},  # The annotation is missing.
)
CONDITIONS = (
    ("host-header", "hostHeaderConfig", {"values": ["B.x.test"]}),
    ("host-header", "hostHeaderConfig", {"values": ["a.x.test", "*.a.x.test"]}),
    ("host-header", "hostHeaderConfig", {"values": ["?.x.*"]}),
    ("host-header", "hostHeaderConfig", {"regexValues": ["^[ab][.]"]}),
    ("path-pattern", "pathPatternConfig", {"values": ["/api/*", "/a"]}),
    ("path-pattern", "pathPatternConfig", {"values": ["*.j?"]}),
    ("path-pattern", "pathPatternConfig", {"values": ["*/v1"]}),
    ("path-pattern", "pathPatternConfig", {"regexValues": ["v1$"]}),
    ("http-header", "httpHeaderConfig", {"httpHeaderName": "X-Team", "values": ["yes"]}),
    ("query-string", "queryStringConfig", {"values": [{"key": "team", "value": "yes"}]}),
    ("http-request-method", "httpRequestMethodConfig", {"values": ["POST"]}),
    ("source-ip", "sourceIpConfig", {"values": NETWORKS[:1]}),
)
TRANSFORM = {
    "type": "url-rewrite",
    "urlRewriteConfig": {"rewrites": [{"regex": "^/(.*)$", "replace": "/public/$1"}]},
}


def draw_settings(rng: random.Random, table: Any) -> dict[str, Any]:
    return {
        key: rng.choice(values) for probability, key, values in table if rng.random() < probability
    }


def draw_backend(rng: random.Random, name: str, annotations: dict[str, str]) -> Manifest:
    """Draw a backend, and add its annotations. No other backend has this name."""
    if rng.random() < 0.1:
        drawn = rng.sample(CONDITIONS, rng.choice((1, 1, 2)))
        conditions = [{"field": field, key: config} for field, key, config in drawn]
        annotations[f"conditions.{name}"] = json.dumps(conditions)
    if rng.random() < 0.7:
        if rng.random() < 0.05:
            annotations[f"transforms.{name}"] = json.dumps([TRANSFORM])
        return {"service": {"name": name, "port": {"number": 80}}}
    action: Manifest = rng.choice(ACTIONS)
    if action.get("type") == "forward":
        targets = [{"serviceName": name, "servicePort": 80}]
        action = {**action, "forwardConfig": {"targetGroups": targets}}
    if action:
        annotations[f"actions.{name}"] = json.dumps(action)
    return {"service": {"name": name, "port": {"name": "use-annotation"}}}


def draw_ingress(rng: random.Random, name: str, usual_ports: str) -> Manifest:
    annotations = draw_settings(rng, ANNOTATIONS)
    if ports := usual_ports if rng.random() < 0.85 else rng.choice(LISTEN_PORTS):
        annotations["listen-ports"] = ports
    # A word in the name of a backend restricts nobody.
    names = (f"{name}-s{number}{rng.choice(('', '', '-auth'))}" for number in itertools.count())
    patterns = REGEXES if "use-regex-path-match" in annotations else PATTERNS
    spec: Manifest = {"rules": []}
    for _ in range(rng.choice((0, 1, 1, 1, 1, 2, 2, 3))):
        paths = []
        for _ in range(rng.choice((1, 1, 2, 3))):
            text = rng.choice(PLAIN_PATHS)
            kind = rng.choice(("Prefix", "Prefix", "Prefix", "Exact", "ImplementationSpecific"))
            if rng.random() < 0.4:
                text = rng.choice(patterns)
                kind = "ImplementationSpecific"
            backend = draw_backend(rng, next(names), annotations)
            paths.append({"path": text, "pathType": kind, "backend": backend})
        spec["rules"].append({"host": rng.choice(HOSTS), "http": {"paths": paths}})
    if not spec["rules"] or rng.random() < 0.12:
        spec["defaultBackend"] = draw_backend(rng, next(names), annotations)

    annotations = {PREFIX + key: text for key, text in annotations.items()}
    if rng.random() < 0.2:
        annotations[model.CLASS_ANNOTATION] = "alb"
    elif rng.random() < 0.9:
        spec["ingressClassName"] = rng.choice(("alb", "alb", "own"))
    metadata = {"namespace": rng.choice(("shop", "blog")), "name": name, "annotations": annotations}
    return {"kind": "Ingress", "metadata": metadata, "spec": spec}


def draw_manifests(rng: random.Random) -> Iterator[Manifest]:
    usual_ports = rng.choice(LISTEN_PORTS)
    for number in rng.sample(range(4), rng.choice((1, 2, 2, 3))):
        ingress = draw_ingress(rng, f"i{number}", usual_ports)
        yield ingress
        for name in re.findall(r'"name": "(i\d-s[^"]+)', json.dumps(ingress["spec"])):
            if rng.random() < 0.08:
                login = {PREFIX + "auth-type": rng.choice(("oidc", "none"))}
                metadata = {**ingress["metadata"], "name": name, "annotations": login}
                yield {"kind": "Service", "metadata": metadata}
    for name in ("alb", "own"):
        is_default = {"ingressclass.kubernetes.io/is-default-class": json.dumps(name == "alb")}
        spec = {"controller": "ingress.k8s.aws/alb", "parameters": {"name": name}}
        metadata = {"name": name, "annotations": is_default}
        yield {"kind": "IngressClass", "metadata": metadata, "spec": spec}
        spec = draw_settings(rng, PARAMETERS)
        yield {"kind": "IngressClassParams", "metadata": {"name": name}, "spec": spec}


def draw_request(rng: random.Random) -> Request:
    choices = REQUEST_HOSTS, REQUEST_PATHS, ("10.0.0.1", "192.0.2.1"), ("GET", "POST")
    return Request(*map(rng.choice, (*choices, ("yes", ""), ("yes", ""))))


def text_of(manifests: list[Manifest]) -> str:
    """Return JSON with one line for each path, default backend and annotation of an Ingress."""
    text = json.dumps({"apiVersion": "v1", "kind": "List", "items": manifests})
    return re.sub(r' ?(?=\{"kind"|\{"path"|"defaultBackend"|"alb\.ingress|"spec")', "\n ", text)


def is_restricted(controller: model.Controller, group: str) -> bool:
    """Return whether a group keeps any request out, or has an overridden setting that would."""
    members = controller.groups[group]
    names = services_in(json.dumps(members))
    services = [each for (_, name), each in controller.objects.items() if services_in(name) & names]
    classes = [each for (kind, _), each in controller.objects.items() if kind.endswith("Params")]
    return (
        any(listener.is_internal for listener in controller.listeners[group])
        or bool(re.search(r'oidc|"internal"|10\.0\.0\.0', json.dumps([members, services])))
        or "10.0.0.0" in json.dumps(classes)
        or any(
            keeps_requests_out(each, backend)
            for each in members
            for backend in re.findall(r'"name": "(i\d-s[^"]+)', json.dumps(each["spec"]))
        )
    )


def keeps_requests_out(ingress: Manifest, backend: str) -> bool:
    """Return whether a backend answers by itself, or has a condition that its path lacks."""
    if f'"{backend}", "port": {{"name"' in json.dumps(ingress["spec"]):
        action = model.annotation(ingress, f"actions.{backend}")
        if "forward" not in action and "HTTPS" not in action:
            return True
    conditions = json.loads(model.annotation(ingress, f"conditions.{backend}", "[]"))
    for rule in ingress["spec"]["rules"]:
        for path in rule["http"]["paths"]:
            own = {"host-header": rule["host"], "path-pattern": path["path"]}
            if path["backend"]["service"]["name"] == backend:
                return not all(own.get(condition["field"]) for condition in conditions)
    return False


class Comparison:
    """The ALBs for some manifests, and their import."""

    def __init__(self, manifests: list[Manifest], folder: pathlib.Path) -> None:
        self.controller = model.Controller(manifests)
        self.listeners = [*itertools.chain(*self.controller.listeners.values())]
        self.lines = text_of(manifests).splitlines()
        self.found = imported("\n".join(self.lines))
        settings = parse(self.found.text, directory=folder)
        self.listener = Listener(settings, settings.listeners[0])
        self.lost: set[str] = set()
        """The backends with the note `ROUTE LOST`, or with any note on their conditions."""
        self.closed: set[str] = set()
        """The Ingresses that have the note `CLOSED NOW`; so for `open` and `OPEN NOW`."""
        self.open: set[str] = set()
        for place, note, is_exposed in self.found.notes.each():
            owner = re.findall(r'"name": "(i\d)', "".join(self.lines[: place.line]))[-1:]
            if ROUTE_LOST in note or "/conditions." in note:
                self.lost |= services_in(self.lines[place.line - 1] + note)
            self.closed.update(owner if CLOSED in note else ())
            self.open.update(owner if is_exposed else ())

    def needlessly_closed_groups(self) -> list[str]:
        return [
            group
            for group, members in self.controller.groups.items()
            if any(each["metadata"]["name"] in self.closed for each in members)
            and not is_restricted(self.controller, group)
        ]

    def fault(self, request: Request) -> str:
        """Return what is wrong with meshlb's answer; one listener stands for all ports and ALBs."""
        client = Client(request.address, frozenset())
        actual = self.listener.answer(request.host, request.path, client)
        served = [
            rule
            for each in self.listeners
            if each.serves(request) and (rule := each.rule_for(request))
        ]
        if isinstance(actual, set):
            own = [
                each
                for each in self.listeners
                if any(actual == services_in(rule.name) for rule in each.rules)
            ]
            has_note = min(actual)[:2] in self.open
            if not any(each.protocol == "HTTP" for each in own) and not has_note:
                return f"plain HTTP reaches {actual}"
            if own and not any(each.serves(request) for each in own):
                return f"kept out, but reaches {actual}"
            if not own or any(
                services_in(rule.service) == actual and not rule.has_transform for rule in served
            ):
                return ""
        elif actual == CLOSED_STATUS:
            return "" if self.closed else "closed without a note"
        elif not served or any(self._keeps_out(each, request) for each in self.listeners):
            return ""
        elif actual == f"https://{request.host}{request.path}".replace("//A", "//a"):
            return ""  # A rule for a wider host redirects to this one; the ALB had that loop too.
        if any(self._is_stated_loss(rule, request) for rule in served):
            return ""
        return f"served by {served[0].name}, but gets {actual}"

    @staticmethod
    def _keeps_out(listener: model.Listener, request: Request) -> bool:
        """Return whether a listener that has rules for the request's host does not serve it."""
        has_host = any(rule.applies_to_host(request.host) for rule in listener.rules)
        return has_host and not listener.serves(request)

    def _is_stated_loss(self, rule: Rule, request: Request) -> bool:
        # The manual says that the `*` of a host matches only one label.
        wildcard = rule.conditions.get("host-header", [""])[0]
        has_more_labels = "*" in wildcard and request.host.count(".") > wildcard.count(".")
        return has_more_labels or services_in(rule.name) <= self.lost


def first_fault(manifests: list[Manifest], requests: list[Request], folder: pathlib.Path) -> str:
    try:
        comparison = Comparison(manifests, folder)
    except model.InvalidGroupError:
        return ""
    except UnreadableError as error:
        return "" if "found nothing" in str(error) else str(error)
    if groups := comparison.needlessly_closed_groups():
        return f"closed without a restriction: {groups}"
    faults = (f"{fault}: {each}" for each in requests if (fault := comparison.fault(each)))
    return next(faults, "")


def test_requests_end_where_they_do_with_an_alb(tmp_path: pathlib.Path) -> None:
    for number in range(SET_COUNT):
        rng = random.Random(f"{SEED}-{number}")
        manifests = [*draw_manifests(rng)]
        requests = [draw_request(rng) for _ in range(REQUESTS_PER_SET)]
        fault = first_fault(manifests, requests, tmp_path)
        assert not fault, f"set {number}: {fault}\n{text_of(manifests)}"
