"""Says which controller served an Ingress, and why the import has to close it.

Only ingress-nginx is translated. Of any other controller or cloud, the import converts hosts, paths
and Services. Such an Ingress is closed, unless all its annotations are harmless and it is known to
be public. Its actions, and the order of its rules, are not imitated.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from meshlb.foreign_syntax.source import SourceLine, UnreadableError
from meshlb.kubernetes.translation import other_controllers
from meshlb.kubernetes.translation.annotations import PREFIXES, SHARED_KEY
from meshlb.kubernetes.translation.locations import (
    EXACT,
    IMPLEMENTATION_SPECIFIC,
    PREFIX,
    wider_hosts,
)
from meshlb.migration.ingress.yaml_nodes import YamlNode

INGRESS_NGINX: Final = "k8s.io/ingress-nginx"
_ALB: Final = "ingress.k8s.aws/alb"
_GOOGLE: Final = "gce"
_UNKNOWN: Final = "unknown"

_CLASS_ANNOTATION: Final = "kubernetes.io/ingress.class"
_DEFAULT_CLASS_ANNOTATION: Final = "ingressclass.kubernetes.io/is-default-class"
_ALB_PREFIX: Final = "alb.ingress.kubernetes.io/"

_names_other_controller = re.compile(
    r"traefik|haproxy|kong|contour|istio|cilium|apisix|gce|azure|openstack|pomerium|\balb\b"
).search
_is_for_other_controller = re.compile(
    r"kubernetes\.io/(?:ingress\.(?!class$)|elb\.)|(?:[^/]*\.)?(?:gke\.io|k8s\.aws|"
    r"azure\.(?:io|com)|oraclecloud\.com|bluemix\.net|cloud\.tencent\.com|alibabacloud\.com)/"
    r"|[^/]*ingress"
).match
"""Matches the annotations of clouds, and those with `ingress` in their domain."""

_is_set_by_google = re.compile(r"gke\.io/|^ingress\.kubernetes\.io/(?:backends|url-map)$").search
"""Matches the annotations and finalizers of an Ingress that a load balancer of Google serves."""

_is_internal_class = re.compile(r"internal|private").search

_is_harmless = re.compile(
    r"""kubernetes\.io/(?:ingress\.class|tls-acme|description|change-cause)=.*
    |kubernetes\.io/ingress\.(?:allow-http=true|global-static-ip-name=.*)
    |(?:app\.kubernetes\.io|prometheus\.io|meshlb\.io)/.*
    |ingress\.kubernetes\.io/(?:backends|url-map|ssl-cert
        |(?:https-)?(?:forwarding-rule|target-proxy))=.*
    |networking\.gke\.io/managed-certificates=.*
    |cloud\.google\.com/neg(?:-status)?=.*
    |alb\.ingress\.kubernetes\.io/(?:scheme=internet-facing|auth-type=none
        |inbound-cidrs=0\.0\.0\.0/0
        |(?:healthcheck-[a-z-]+|(?:un)?healthy-threshold-count|success-codes|tags|target-type
        |target-group-attributes|load-balancer-name|subnets|ip-address-type|ssl-policy)=.*)
    |[^/=]+/(?:timeout-[a-z-]+|(?:proxy-)?(?:connect|read|send|write|request|response)-timeout
        |affinity|cookie-based-affinity|cookie-persistence|session-cookie-[a-z-]+
        |sticky-cookie-services|service\.sticky\.cookie[.a-z]*
        |load-balance|balance-algorithm|lb-method)=.*
    """,
    re.VERBOSE | re.DOTALL,
).fullmatch
"""Matches `name=value` of the annotations of other controllers that keep no client out."""

_is_plain_path = re.compile(r"/[\w.~/-]*(?:(?<!\.)\*)?|", re.ASCII).fullmatch
"""Matches the paths without a type that are literal, or a literal prefix and a `*`."""

_INTERNAL_ANNOTATIONS: Final = re.compile(
    r"[^=]*(?:[./-]internal=(?:true|0\.0\.0\.0/0)|(?:scheme|load-balancer-type)=internal|"
    r"address-type=intranet|internal-subnetid=.+|"
    r'/elb\.autocreate=.*"inner".*)',
    re.DOTALL,
)
"""Matches `name=value`, in lower case, of an annotation that makes a Service internal."""

_NLB_PREFIX: Final = "service.beta.kubernetes.io/aws-load-balancer-"

_ADDRESS_LIST_ANNOTATIONS: Final = ("source-ranges", "security-groups", "group-prefix-lists")
"""The endings of the annotations with which a Service's load balancer admits only some clients."""

_UNKNOWN_ANNOTATION: Final = (
    "is not converted, and may have kept clients out: write what it did as routes, then open them"
)
_NOT_KNOWN_PUBLIC: Final = (
    "its controller may have kept clients out: check that controller's settings, then open the"
    " routes, or name the class with --ingress-class"
)
_SEVERAL_CLASSES: Final = (
    "the file has several classes, which would share the listeners: name the one that they serve"
    " with --ingress-class"
)
_MAY_HAVE_CLOSED_CLASS: Final = (
    "may belong to the file's only class, which is closed: name that class with --ingress-class"
)
_MISSING_SERVICE: Final = "may have a login or a firewall in its annotations: add it to the input"
_UNKNOWN_PATTERN: Final = "has a meaning that only its controller knows: check its route"
_ORDER_MATTERED: Final = "an earlier rule may have got its requests: check the order of the routes"


class Restriction(NamedTuple):
    """A setting that may have kept clients out, with its line and the advice for the operator."""

    place: SourceLine
    setting: str
    advice: str


class Controllers:
    """Knows the classes of the Ingresses in one import."""

    def __init__(self, objects_by_kind: Mapping[str, Sequence[YamlNode]], chosen: str) -> None:
        """Read the classes; `chosen` is the one that the user has named, or empty.

        Raises:
            UnreadableError: no Ingress has the chosen class.
        """
        classes = objects_by_kind.get("ingressclass", ())
        self._specs = {each.at("metadata", "name").text: each["spec"] for each in classes}
        self._defaults = [
            each.at("metadata", "name")
            for each in classes
            if each.at("metadata", "annotations", _DEFAULT_CLASS_ANNOTATION).text == "true"
        ]
        self._chosen = chosen
        ingresses = objects_by_kind["ingress"]
        # Controllers disagree on whether the field or the annotation counts, so both do.
        names = {
            name.text
            for each in ingresses
            for name in (self._class_of(each), _class_annotation(each))
        } - {""}
        self.has_several_classes = len(names) > 1
        self._has_closed_class = not chosen and any(
            self._class_advice(each) for each in ingresses if self._class_of(each)
        )
        if chosen and chosen not in names:
            raise UnreadableError(
                f"{ingresses[0].place.file}: expected an Ingress of the class {chosen}, and found"
                f" {'the classes ' + ', '.join(sorted(names)) if names else 'none with a class'}"
            )

    def names_nginx(self, ingress: YamlNode) -> bool:
        """Return whether the class or an annotation of an Ingress says that nginx has served it."""
        keys = (key for key, _ in ingress.at("metadata", "annotations").items())
        has_class = bool(self._class_of(ingress))
        is_named = has_class or any(key.startswith(PREFIXES[0]) for key in keys)
        return is_named and self.controller_of(ingress) == INGRESS_NGINX

    def is_chosen(self, ingress: YamlNode) -> bool:
        """Return whether the user has named the class of an Ingress."""
        return bool(self._chosen) and self._class_of(ingress).text == self._chosen

    def is_passed_over(self, ingress: YamlNode) -> bool:
        """Return whether an Ingress is closed because the user has named another class."""
        return bool(self._chosen) and self.has_several_classes and not self.is_chosen(ingress)

    def may_guard_others(self, ingress: YamlNode) -> bool:
        """Return whether the unknown rules of an Ingress may cover the open paths of other objects.

        Controllers differ in how far a prefix or pattern reaches, and some of their annotations
        apply to a whole host. In a cloud, each open object has a load balancer of its own.
        """
        is_known = self.controller_of(ingress) in (INGRESS_NGINX, _ALB, _GOOGLE)
        return self.is_chosen(ingress) and not is_known

    def _class_of(self, ingress: YamlNode) -> YamlNode:
        """Return the name of an Ingress's class, which may be the default class of the cluster."""
        named = ingress.at("spec", "ingressClassName") or _class_annotation(ingress)
        return named or next(iter(self._defaults), named)

    def controller_of(self, ingress: YamlNode) -> str:
        """Return the controller that served an Ingress; without any hint, that is ingress-nginx."""
        name = self._class_of(ingress).text
        keys = [key for key, _ in ingress.at("metadata", "annotations").items()]
        if spec := self._specs.get(name):
            return spec["controller"].text or _UNKNOWN
        # NGINX Inc.'s controller has the class `nginx` too.
        if "nginx" in name and not any(
            key.startswith(("nginx.org/", "nginx.com/")) for key in keys
        ):
            return INGRESS_NGINX
        finalizers = [each.text for each in ingress.at("metadata", "finalizers").elements()]
        if name == _GOOGLE or (not name and any(map(_is_set_by_google, (*keys, *finalizers)))):
            return _GOOGLE
        if name == "alb" or any(key.startswith(_ALB_PREFIX) for key in keys):
            return _ALB
        has_other_hint = (
            _names_other_controller(name)
            or any(map(_is_foreign, keys))
            or any("k8s.aws/" in each for each in finalizers)
        )
        # A class such as `public` is that of ingress-nginx if the annotations say so.
        is_nginx = not name or any(key.startswith(PREFIXES[0]) for key in keys)
        return INGRESS_NGINX if is_nginx and not has_other_hint else _UNKNOWN

    def restrictions(
        self, ingress: YamlNode, services: Mapping[str, YamlNode | None]
    ) -> Iterator[Restriction]:
        """Yield the reasons to close an Ingress that the translation for ingress-nginx lacks.

        `services` has its Services by name, with None for those that are not in the input.
        """
        name = self._class_of(ingress)
        is_chosen = self.is_chosen(ingress)
        class_setting = f"the class {name.text}" if name else "an Ingress without a class"
        controller = self.controller_of(ingress)
        if not is_chosen and (advice := self._class_advice(ingress)):
            yield Restriction(name.place, class_setting, advice)
        elif self._has_closed_class and not name and controller == INGRESS_NGINX:
            yield Restriction(name.place, class_setting, _MAY_HAVE_CLOSED_CLASS)
        if controller == INGRESS_NGINX:
            return

        yield from _unknown_annotations(ingress)
        for service_name, service in services.items():
            if service is not None:
                yield from _unknown_annotations(service)
            elif not is_chosen and self._is_public(ingress):
                yield Restriction(ingress.place, f"service {service_name}", _MISSING_SERVICE)
        yield from _doubtful_paths(ingress, follows_order=controller == _ALB)

    def _class_advice(self, ingress: YamlNode) -> str:
        """Return why the class of an Ingress closes it unless the user names it; empty if not."""
        if self.has_several_classes:
            return _SEVERAL_CLASSES
        if _is_internal_class(self._class_of(ingress).text):
            return other_controllers.INTERNAL_ADVICE
        is_open = self.controller_of(ingress) == INGRESS_NGINX or self._is_public(ingress)
        return "" if is_open else _NOT_KNOWN_PUBLIC

    def _is_public(self, ingress: YamlNode) -> bool:
        """Return whether a cloud's load balancer is public, and its class has no parameters."""
        name = self._class_of(ingress).text
        if name in self._specs and self._specs[name]["parameters"]:
            return False
        controller = self.controller_of(ingress)
        scheme = ingress.at("metadata", "annotations", f"{_ALB_PREFIX}scheme").text
        return controller == _GOOGLE or (controller == _ALB and scheme == "internet-facing")


def _class_annotation(ingress: YamlNode) -> YamlNode:
    return ingress.at("metadata", "annotations", _CLASS_ANNOTATION)


def path_of(path: YamlNode, controller: str) -> tuple[str, str]:
    """Return the text and the `pathType` that ingress-nginx needs for the same requests."""
    text = path["path"].text
    kind = path["pathType"].text or IMPLEMENTATION_SPECIFIC
    if controller == INGRESS_NGINX or kind != IMPLEMENTATION_SPECIFIC:
        return text or "/", kind
    if text in ("", "/*"):
        return "/", PREFIX
    if "*" in text:
        return text, kind
    return text, EXACT if controller in (_ALB, _GOOGLE) else PREFIX


def is_harmless(key: str, value: str) -> bool:
    """Return whether an annotation of another controller's Ingress or Service keeps nobody out."""
    if other_controllers.is_for_tool(key):
        return True
    finding = other_controllers.finding_of(key, value)
    return (
        not (finding and finding.is_access_rule)
        and not key.startswith(PREFIXES[0])
        and bool(_is_harmless(f"{key}={value.strip()}"))
    )


def _is_foreign(key: str) -> bool:
    """Return whether an annotation is meant for another controller than ingress-nginx."""
    return (
        not key.startswith((*PREFIXES, SHARED_KEY))
        and not other_controllers.is_for_tool(key)
        and bool(_is_for_other_controller(key) or other_controllers.is_for_controller(key))
    )


def _unknown_annotations(manifest: YamlNode) -> Iterator[Restriction]:
    for key, value in manifest.at("metadata", "annotations").items():
        if not is_harmless(key, value.text):
            yield Restriction(value.place, f"{key}: {value.text}", _UNKNOWN_ANNOTATION)


def _doubtful_paths(ingress: YamlNode, *, follows_order: bool) -> Iterator[Restriction]:
    """Yield the paths whose routes may get requests that the controller kept from their Service.

    With `follows_order`, the first rule that matched won, and not the most specific one.
    """
    # The Service of each earlier prefix, by its host and its text.
    earlier: dict[tuple[str, str], tuple[str, str]] = {}
    earlier_hosts: set[str] = set()
    for rule in ingress.at("spec", "rules").elements():
        host = rule["host"].text.lower()
        # Routes try a host's own rules first, whatever their paths.
        if follows_order and not earlier_hosts.isdisjoint(wider_hosts(host)):
            yield Restriction(rule.place, f"host {host}", _ORDER_MATTERED)
        earlier_hosts.add(host)
        typed_prefixes = {}  # Within a rule, paths with a type are ordered as routes are.
        for path in rule.at("http", "paths").elements():
            text = path["path"].text
            has_type = path["pathType"].text in (EXACT, PREFIX)
            service = service_of(path["backend"])
            if not _is_plain_path(text) or (has_type and "*" in text):
                yield Restriction(path.place, f"path {text}", _UNKNOWN_PATTERN)
            elif follows_order and any(
                earlier.get((host, text[:length]), service) != service
                for length in range(len(text) + 1)
            ):
                yield Restriction(path.place, f"path {text}", _ORDER_MATTERED)
            if path["pathType"].text == PREFIX:
                typed_prefixes[host, text.removesuffix("/")] = service
            elif not has_type and (text.endswith("*") or not text):
                earlier.setdefault((host, text.removesuffix("*")), service)
        earlier |= typed_prefixes


def service_of(backend: YamlNode) -> tuple[str, str]:
    """Return the name and the port of the Service that an Ingress backend refers to.

    `serviceName` and `servicePort` are the notation of the API's beta versions.
    """
    name = backend.at("service", "name")
    port = backend.at("service", "port")
    number = port["number"] or port["name"] or backend["servicePort"]
    return (name or backend["serviceName"]).text, number.text


def service_restrictions(service: YamlNode) -> Iterator[Restriction]:
    """Yield each way in which the Service of the old controller has kept clients out."""
    annotations = service.at("metadata", "annotations")
    same_list_advice = "give the Service of the nodes the same list"
    for key, value in annotations.items():
        if _INTERNAL_ANNOTATIONS.fullmatch(f"{key}={value.text.strip()}".lower()):
            yield Restriction(value.place, key, other_controllers.INTERNAL_ADVICE)
        elif key.endswith(_ADDRESS_LIST_ANNOTATIONS) and value.text not in ("", "0.0.0.0/0"):
            yield Restriction(value.place, key, same_list_advice)
    networks = service.at("spec", "loadBalancerSourceRanges")
    if (listed := [each.text for each in networks.elements()]) and "0.0.0.0/0" not in listed:
        yield Restriction(networks.place, "loadBalancerSourceRanges", same_list_advice)

    is_nlb = (
        annotations[_NLB_PREFIX + "type"].text in ("external", "nlb-ip")
        or service.at("spec", "loadBalancerClass").text == "service.k8s.aws/nlb"
    )
    if is_nlb and not (
        annotations[_NLB_PREFIX + "scheme"] or annotations[_NLB_PREFIX + "internal"]
    ):
        advice = (
            "an NLB is internal without `aws-load-balancer-scheme: internet-facing`: make the"
            " Service of the nodes internal too"
        )
        name = service.at("metadata", "name").text
        yield Restriction(service.place, f"the load balancer of {name}", advice)
