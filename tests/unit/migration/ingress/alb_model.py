"""A small model of an AWS ALB, and of the controller that builds its rules from Ingress objects.

It follows `pkg/ingress` of the AWS Load Balancer Controller, reads the same manifests, and shares
no code with meshlb. Its clients are outside the network, and have not logged in.
"""

import fnmatch
import ipaddress
import json
import re
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

PREFIX = "alb.ingress.kubernetes.io/"
CLASS_ANNOTATION = "kubernetes.io/ingress.class"
Manifest = dict[str, Any]


class InvalidGroupError(Exception):
    """The controller builds no ALB for these objects."""


class Request(NamedTuple):
    host: str
    path: str
    address: str
    method: str
    header: str
    query: str


class Rule(NamedTuple):
    """A rule of a listener; `name` is that of its backend, and `service` is empty for an action."""

    name: str
    service: str
    conditions: dict[str, list[str]]
    has_login: bool
    has_transform: bool
    https_host: str
    """The host to which it redirects with the same path and query, if it does."""

    def applies_to_host(self, host: str) -> bool:
        return self._meets("host-header", host.lower())

    def matches(self, request: Request) -> bool:
        return (
            self.applies_to_host(request.host)
            and self._meets("path-pattern", request.path)
            and self._meets("http-request-method", request.method)
            and self._meets("http-header", request.header)
            and self._meets("query-string", request.query)
            and is_within(request.address, self.conditions.get("source-ip"))
        )

    def _meets(self, field: str, text: str) -> bool:
        if regexes := self.conditions.get(f"{field} regex"):
            return any(re.search(regex, text) for regex in regexes)
        return any(fnmatch.fnmatchcase(text, each) for each in self.conditions.get(field, "*"))


class Listener(NamedTuple):
    """A port of an ALB. The last rule may be a default backend."""

    protocol: str
    is_internal: bool
    networks: list[str]
    rules: list[Rule]

    def rule_for(self, request: Request) -> Rule | None:
        """Return the rule that answers, once a client has followed any redirect to HTTPS."""
        same_host = "#{host}", request.host.lower()
        rules = (rule for rule in self.rules if rule.https_host not in same_host)
        return next((rule for rule in rules if rule.matches(request)), None)

    def serves(self, request: Request) -> bool:
        rule = self.rule_for(request)
        is_reachable = not self.is_internal and is_within(request.address, self.networks)
        return bool(is_reachable and rule and rule.service and not rule.has_login)


def is_within(address: str, networks: Sequence[str] | None) -> bool:
    client = ipaddress.ip_address(address)
    return not networks or any(client in ipaddress.ip_network(each) for each in networks)


def annotation(manifest: Manifest, name: str, default: str = "") -> str:
    return str(manifest["metadata"].get("annotations", {}).get(PREFIX + name, default))


def full_name(manifest: Manifest) -> str:
    return "{namespace}/{name}".format(**manifest["metadata"])


def only_value(values: Sequence[Any], default: Any) -> Any:
    """Return the setting on which all members of a group that have it agree."""
    given = [value for value in values if value]
    if any(value != given[0] for value in given):
        raise InvalidGroupError
    return given[0] if given else default


class Controller:
    """Sorts Ingresses into groups, and builds the listeners of each group's ALB."""

    def __init__(self, manifests: Sequence[Manifest]) -> None:
        self.objects = {(each["kind"], each["metadata"]["name"]): each for each in manifests}
        self.groups: dict[str, list[Manifest]] = {}
        for ingress in sorted(
            (each for each in manifests if each["kind"] == "Ingress"),
            key=lambda each: (int(annotation(each, "group.order", "0")), full_name(each)),
        ):
            group = self._parameters(ingress).get("group", {}).get("name")
            group = group or annotation(ingress, "group.name") or full_name(ingress)
            self.groups.setdefault(group, []).append(ingress)
        self.listeners = {name: [*self._listeners(each)] for name, each in self.groups.items()}

    def _parameters(self, ingress: Manifest) -> Manifest:
        if CLASS_ANNOTATION in ingress["metadata"]["annotations"]:
            return {}
        name = ingress["spec"].get("ingressClassName", "alb")  # `alb` is the default class.
        reference = self.objects["IngressClass", name]["spec"]["parameters"]
        return dict(self.objects["IngressClassParams", reference["name"]]["spec"])

    def _setting(self, ingress: Manifest, parameter: str, name: str) -> Any:
        value = self._parameters(ingress).get(parameter) or annotation(ingress, name)
        return ",".join(value) if isinstance(value, list) else value

    def _ports(self, ingress: Manifest) -> list[tuple[str, int]]:
        has_certificate = self._setting(ingress, "certificateArn", "certificate-arn")
        default = '[{"HTTPS": 443}]' if has_certificate else '[{"HTTP": 80}]'
        entries = json.loads(annotation(ingress, "listen-ports", default))
        return [port for entry in entries for port in entry.items()]

    def _listeners(self, group: list[Manifest]) -> Iterator[Listener]:
        def shared(members: list[Manifest], parameter: str, name: str) -> str:
            return str(only_value([self._setting(each, parameter, name) for each in members], ""))

        is_internal = shared(group, "scheme", "scheme") != "internet-facing"
        https_port = shared(group, "sslRedirectPort", "ssl-redirect")
        ports = sorted({port for each in group for port in self._ports(each)})
        if https_port and ("HTTPS", int(https_port)) not in ports:
            raise InvalidGroupError
        if https_port and any("HTTPS" not in dict(self._ports(each)) for each in group):
            raise InvalidGroupError  # The controller accepts this, but ignores that Ingress.
        for protocol, port in ports:
            members = [each for each in group if (protocol, port) in self._ports(each)]
            networks = shared(members, "inboundCIDRs", "inbound-cidrs").replace(",", " ").split()
            if https_port and protocol == "HTTP":
                continue  # This listener has no rules, and only redirects.
            rules = [rule for each in members for rule in self._rules(each, protocol)]
            if owner := only_value(
                [each for each in members if "defaultBackend" in each["spec"]], 0
            ):
                rules.append(self._rule(owner, owner["spec"]["defaultBackend"], {}, protocol))
            yield Listener(protocol, is_internal, networks, rules)

    def _rules(self, ingress: Manifest, protocol: str) -> Iterator[Rule]:
        for rule in ingress["spec"]["rules"]:
            paths = rule["http"]["paths"]
            prefixes = [path for path in paths if path["pathType"] == "Prefix"]
            for path in (
                *(path for path in paths if path["pathType"] == "Exact"),
                *sorted(prefixes, key=lambda path: -len(path["path"])),
                *(path for path in paths if path["pathType"] == "ImplementationSpecific"),
            ):
                conditions = conditions_of(ingress, rule.get("host", ""), path)
                yield self._rule(ingress, path["backend"], conditions, protocol)

    def _rule(
        self, ingress: Manifest, backend: Manifest, conditions: dict[str, list[str]], protocol: str
    ) -> Rule:
        name = service = backend["service"]["name"]
        action = {}
        if backend["service"]["port"].get("name") == "use-annotation":
            action = json.loads(annotation(ingress, f"actions.{name}", "{}"))  # If missing, 503.
            (target,) = action.get("forwardConfig", {}).get("targetGroups", [{}])
            service = target.get("serviceName", "")
        login = annotation(ingress, "auth-type", "none")
        # A missing Service gives 503. An import cannot tell it from one that was not exported.
        if manifest := self.objects.get(("Service", service)):
            login = annotation(manifest, "auth-type", login)
        has_login = protocol == "HTTPS" and login != "none"
        has_transform = bool(conditions and annotation(ingress, f"transforms.{name}"))
        redirect = action.get("redirectConfig", {})
        https_host = redirect.get("host", "#{host}") if redirect and "path" not in redirect else ""
        if https_host in conditions.get("host-header", ()):
            https_host = "#{host}"  # The controller omits this rule for HTTPS, for all its hosts.
        return Rule(name, service, conditions, has_login, has_transform, https_host)


def conditions_of(ingress: Manifest, host: str, path: Manifest) -> dict[str, list[str]]:
    """Return the values of each field; a request has to match one of them in every field."""
    conditions = {"host-header": [host]} if host else {}
    text = path.get("path", "")
    if path["pathType"] == "Prefix":
        conditions["path-pattern"] = [text.removesuffix("/"), text.removesuffix("/") + "/*"]
    elif text and path["pathType"] != "Exact" and annotation(ingress, "use-regex-path-match"):
        conditions["path-pattern regex"] = [text[1:]]
    elif text:
        conditions["path-pattern"] = [text]

    name = path["backend"]["service"]["name"]
    for condition in json.loads(annotation(ingress, f"conditions.{name}", "[]")):
        field = condition.pop("field")
        (config,) = condition.values()
        for value in config.get("values", ()):
            text = value["value"] if field == "query-string" else value
            conditions.setdefault(field, []).append(
                text.lower() if field == "host-header" else text
            )
        for regex in config.get("regexValues", ()):
            conditions.setdefault(f"{field} regex", []).append(regex)
    if any(f"{field} regex" in conditions for field in conditions):
        raise InvalidGroupError
    return conditions or {"path-pattern": ["/*"]}
