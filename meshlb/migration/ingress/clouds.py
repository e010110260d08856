"""Interprets Ingress objects for the load balancers of clouds: paths, actions and reach."""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from meshlb.foreign_config.draft import Options, fixed_answer, is_valid_option, refusal_option
from meshlb.foreign_config.notes import ROUTE_LOST, Notes
from meshlb.kubernetes.translation import other_controllers
from meshlb.kubernetes.translation.objects import Finding
from meshlb.migration.ingress.yaml_nodes import YamlNode

_ALB_PREFIX: Final = "alb.ingress.kubernetes.io/"
ALB_ACTION_PREFIX: Final = _ALB_PREFIX + "actions."
"""The prefix of the annotations that define the actions of an AWS ALB, in JSON."""

ALB_PATH_PREFIXES: Final = (_ALB_PREFIX + "conditions.", _ALB_PREFIX + "transforms.")
"""The prefixes of the annotations that apply only to the paths whose backend they name."""

_ALB_FINALIZERS: Final = ("ingress.k8s.aws/", "group.ingress.k8s.aws/")
"""The prefixes of the finalizers that the controller of AWS adds to the Ingresses of its ALBs."""

_DEFAULT_CLASS_ANNOTATION: Final = "ingressclass.kubernetes.io/is-default-class"

_JSON_ERRORS: Final = (ValueError, KeyError, TypeError, AttributeError, RecursionError)
"""The exceptions from reading an annotation that is not JSON of the expected form."""

_CLOUD_PATTERNS: Final = {
    "AWS": re.compile(r"alb\b|alb\.ingress\.kubernetes\.io/"),
    "Azure": re.compile(r"azure[/-]application-gateway|appgw\.ingress\.kubernetes\.io/"),
    "Google": re.compile(
        r"gce\b|networking\.gke\.io/|ingress\.gcp\.kubernetes\.io/|"
        r"kubernetes\.io/ingress\.(?:allow-http|(?:global|regional)-static-ip-name)"
    ),
}
"""For each cloud, a pattern for the Ingress classes and annotations of its load balancer."""

_CLOUD_ANNOTATIONS: Final = re.compile(
    r"kubernetes\.io/(?:ingress\.|elb\.)|(?:[^/]*\.)?(?:"
    r"(?:alb|appgw|octavia)\.ingress\.kubernetes\.io|ingress\.gcp\.kubernetes\.io|gke\.io|"
    r"cloud\.google\.com|k8s\.aws|azure\.(?:io|com)|oraclecloud\.com|alb\.yc\.io|bluemix\.net|"
    r"cloud\.tencent\.com|alibabacloud\.com)/"
)
"""Matches the annotations for the load balancer of any cloud."""

_HARMLESS_ANNOTATIONS: Final = re.compile(
    r"kubernetes\.io/ingress\.(?:class=.*|allow-http=true)|"
    r"appgw\.ingress\.kubernetes\.io/(?:use-private-ip|ssl-redirect|cookie-based-affinity)=false|"
    r"octavia\.ingress\.kubernetes\.io/internal=false|"
    r"alb\.ingress\.kubernetes\.io/(?:scheme=internet-facing|auth-type=none|"
    r"inbound-cidrs=.*0\.0\.0\.0/0.*|wafv2-acl-arn=none|use-regex-path-match=false)"
)
"""Matches `name=value` of the only annotations of clouds that are dropped without a note."""

_INTERNAL_ANNOTATIONS: Final = re.compile(
    r"[^=]*(?:[./-]internal=(?:true|0\.0\.0\.0/0)|(?:scheme|load-balancer-type)=internal|"
    r"address-type=intranet|/ingress\.subnetid=.+|internal-subnetid=.+|/alb-id=private.*|"
    r'/elb\.autocreate=.*"inner".*)',
    re.DOTALL,
)
"""Matches `name=value`, in lower case, of an annotation that makes a load balancer internal."""

_NLB_PREFIX: Final = "service.beta.kubernetes.io/aws-load-balancer-"

_ADDRESS_LIST_ANNOTATIONS: Final = ("source-ranges", "security-groups", "group-prefix-lists")
"""The endings of the annotations with which a Service's load balancer admits only some clients."""

_RULE_ANNOTATIONS: Final = ("auth-", "jwt-", "actions.", "conditions.", "transforms.")
"""The beginnings of the annotations for single rules of an ALB; others restrict the whole ALB."""

_CLASS_SETTINGS: Final = {
    "scheme": "scheme",
    "certificatearn": "certificate-arn",
    "sslredirectport": "ssl-redirect",
    "inboundcidrs": "inbound-cidrs",
    "prefixlistsids": "security-group-prefix-lists",
    "wafv2aclarn": "wafv2-acl-arn",
    "wafv2aclname": "wafv2-acl-name",
}
"""The settings in IngressClassParams, in lower case, with the annotations that they equal."""

_INTERNAL_BY_DEFAULT: Final = (
    "{} is internal without `{}`: make the Service of the nodes internal too; if it was public, "
    "add that annotation and import again"
)


def _cloud_named_by(names: Sequence[str]) -> str:
    """Return the cloud to which a class or annotations belong; empty for other controllers."""
    # The part after the slash may have the name of a Service, as in `conditions.nginx`.
    if any("nginx" in name.partition("/")[0] for name in names):
        return ""
    return next(
        (cloud for cloud, pattern in _CLOUD_PATTERNS.items() if any(map(pattern.match, names))), ""
    )


def defaults_to_exact(path: YamlNode, cloud: str) -> bool:
    """Return whether this path, which has no `*`, is matched exactly by the cloud's default.

    That default does not apply if the `pathType` is `Exact` or `Prefix`.
    """
    text = path["path"].text
    has_explicit_type = path["pathType"].text in ("Exact", "Prefix")
    # For Azure `/` always is the whole site.
    return bool(cloud and text) and not has_explicit_type and (text, cloud) != ("/", "Azure")


def is_internal(key: str, value: str) -> bool:
    """Return whether an annotation of an Ingress or Service makes its load balancer internal."""
    return bool(_INTERNAL_ANNOTATIONS.fullmatch(f"{key}={value.strip()}".lower()))


def service_restrictions(service: YamlNode) -> Iterator[tuple[YamlNode, str, str]]:
    """Yield (value, setting, advice) for each way in which a Service has kept clients out."""
    annotations = service.at("metadata", "annotations")
    same_list_advice = "give the Service of the nodes the same list"
    for key, value in annotations.items():
        if is_internal(key, value.text):
            yield value, key, other_controllers.INTERNAL_ADVICE
        elif key.endswith(_ADDRESS_LIST_ANNOTATIONS) and value.text not in ("", "0.0.0.0/0"):
            yield value, key, same_list_advice
    if any((networks := service.at("spec", "loadBalancerSourceRanges")).elements()):
        yield networks, "loadBalancerSourceRanges", same_list_advice

    is_nlb = (
        annotations[_NLB_PREFIX + "type"].text in ("external", "nlb-ip")
        or service.at("spec", "loadBalancerClass").text == "service.k8s.aws/nlb"
    )
    if is_nlb and not (
        annotations[_NLB_PREFIX + "scheme"] or annotations[_NLB_PREFIX + "internal"]
    ):
        advice = _INTERNAL_BY_DEFAULT.format("an NLB", "aws-load-balancer-scheme: internet-facing")
        yield service, f"the load balancer of {service.at('metadata', 'name').text}", advice


def further_finding(key: str, value: str) -> Finding | None:
    """Return the finding for an annotation of a cloud, if the translation reports too little."""
    known = other_controllers.finding_of(key, value)
    if not _CLOUD_ANNOTATIONS.match(key) or (known and known.is_access_rule):
        return None
    if is_internal(key, value):
        return Finding(key, other_controllers.INTERNAL_ADVICE, value, is_access_rule=True)
    if known or _HARMLESS_ANNOTATIONS.fullmatch(f"{key}={value.strip().lower()}"):
        return None
    return Finding(
        key, "is for the cloud's load balancer; check whether it kept clients out", value
    )


def _named_class(ingress: YamlNode) -> YamlNode:
    """Return the name of the class that an Ingress names itself."""
    by_annotation = ingress.at("metadata", "annotations", "kubernetes.io/ingress.class")
    return ingress.at("spec", "ingressClassName") or by_annotation


def service_of(backend: YamlNode) -> tuple[str, str]:
    """Return the name and the port of the Service that an Ingress backend refers to.

    `serviceName` and `servicePort` are the notation of the API's beta versions.
    """
    name = backend.at("service", "name")
    port = backend.at("service", "port")
    number = port["number"] or port["name"] or backend["servicePort"]
    return (name or backend["serviceName"]).text, number.text


class LoadBalancers:
    """Knows which Ingresses share an ALB, and the restrictions that they inherit from it."""

    def __init__(self, objects_by_kind: Mapping[str, Sequence[YamlNode]]) -> None:
        """Read the classes of ALBs, and the settings of each group of Ingresses that share one."""
        parameters = {
            each.at("metadata", "name").text: each["spec"]
            for each in objects_by_kind.get("ingressclassparams", ())
        }
        classes = objects_by_kind.get("ingressclass", ())
        self._class_specs = {each.at("metadata", "name").text: each["spec"] for each in classes}
        self._alb_classes = {
            name: parameters.get(spec.at("parameters", "name").text, YamlNode(spec.place))
            for name, spec in self._class_specs.items()
            if spec["controller"].text.endswith((".aws/alb", "amazonaws.com/alb"))
        }
        """The `spec` of the IngressClassParams for each class of ALBs; it may be missing."""
        self._default_classes = [
            each.at("metadata", "name")
            for each in classes
            if each.at("metadata", "annotations", _DEFAULT_CLASS_ANNOTATION).text == "true"
        ]
        self._group_settings: dict[str, dict[str, str]] = {}
        for ingress in objects_by_kind["ingress"]:
            if group := self.group_of(ingress):
                self._group_settings.setdefault(group, {}).update(self._alb_settings(ingress))

    def class_of(self, ingress: YamlNode) -> YamlNode:
        """Return the name of an Ingress's class, which may be the default class of the cluster."""
        named = _named_class(ingress)
        return named or next(iter(self._default_classes), named)

    def class_spec_of(self, ingress: YamlNode) -> YamlNode:
        """Return the `spec` of an Ingress's IngressClass, which is empty if the file lacks it."""
        return self._class_specs.get(self.class_of(ingress).text, YamlNode(ingress.place))

    def lacks_parameters(self, ingress: YamlNode) -> bool:
        """Return whether the class of an Ingress has parameters that the import has not read."""
        parameters = self._alb_classes.get(self.class_of(ingress).text)
        return bool(self.class_spec_of(ingress)["parameters"]) and not parameters

    def cloud_of_class(self, ingress: YamlNode) -> str:
        """Return the cloud of the class that an Ingress names itself; empty for any other class.

        The default class does not count: ingress-nginx may have served such an Ingress too.
        """
        return self._cloud_of_class_name(_named_class(ingress).text)

    def _cloud_of_class_name(self, class_name: str) -> str:
        return "AWS" if class_name in self._alb_classes else _cloud_named_by([class_name])

    def cloud_of(self, ingress: YamlNode) -> str:
        """Return the cloud whose load balancer reads an Ingress; empty for other controllers.

        A known class decides, because a former controller may have left annotations behind.
        """
        class_name = self.class_of(ingress).text
        if cloud := self._cloud_of_class_name(class_name):
            return cloud
        if re.search("nginx|traefik|haproxy|kong|contour|istio|cilium|apisix", class_name):
            return ""
        finalizers = ingress.at("metadata", "finalizers").elements()
        if any(each.text.startswith(_ALB_FINALIZERS) for each in finalizers):
            return "AWS"
        names = [key for key, _ in ingress.at("metadata", "annotations").items()]
        if class_name not in self._class_specs:  # A name such as `eks-alb` is then the only hint.
            names += class_name.split("-")
        return _cloud_named_by(names)

    def is_alb(self, ingress: YamlNode) -> bool:
        """Return whether an AWS ALB reads an Ingress."""
        return self.cloud_of(ingress) == "AWS"

    def group_of(self, ingress: YamlNode) -> str:
        """Return the group with which an Ingress shares an ALB; empty if it has none."""
        annotation = ingress.at("metadata", "annotations", _ALB_PREFIX + "group.name")
        group = self._parameters(ingress).at("group", "name") or annotation
        return group.text if self.is_alb(ingress) else ""

    def _parameters(self, ingress: YamlNode) -> YamlNode:
        # The controller looks up no IngressClass for an Ingress with this annotation.
        if ingress.at("metadata", "annotations", "kubernetes.io/ingress.class").text == "alb":
            return YamlNode(ingress.place)
        return self._alb_classes.get(self.class_of(ingress).text, YamlNode(ingress.place))

    def ports_of(self, ingress: YamlNode) -> list[str]:
        """Return the ports of the ALB that have the rules of an Ingress, such as `HTTPS:443`."""
        ports = ["HTTPS:443" if "certificate-arn" in self._alb_settings(ingress) else "HTTP:80"]
        with suppress(*_JSON_ERRORS):
            listed = ingress.at("metadata", "annotations", _ALB_PREFIX + "listen-ports").text
            ports = [f"{key}:{each[key]}" for each in json.loads(listed) for key in each] or ports
        if https_port := self._shared_settings(ingress).get("ssl-redirect"):
            ports = [port if port.startswith("HTTPS") else f"HTTPS:{https_port}" for port in ports]
        return sorted(set(ports))

    def _shared_settings(self, ingress: YamlNode) -> dict[str, str]:
        return self._group_settings.get(self.group_of(ingress), {}) | self._alb_settings(ingress)

    def _alb_settings(self, ingress: YamlNode) -> dict[str, str]:
        """Return the settings with which an Ingress or its class decides who reaches its ALB."""
        settings = {
            key.removeprefix(_ALB_PREFIX): value.text
            for key, value in ingress.at("metadata", "annotations").items()
            if key.startswith(_ALB_PREFIX)
        }
        # The parameters of the class win over annotations.
        for key, value in self._parameters(ingress).items():
            text = value.text or ",".join(each.text for each in value.elements())
            if text and key.lower() in _CLASS_SETTINGS:
                settings[_CLASS_SETTINGS[key.lower()]] = text
        return {
            name: text
            for name, text in settings.items()
            if (text and name in _CLASS_SETTINGS.values())
            or other_controllers.exposure_advice(name, text)
            if not name.startswith(_RULE_ANNOTATIONS)
        }

    def reasons(self, ingress: YamlNode) -> Iterator[str]:
        """Yield advice for each restriction that an Ingress has by default, class or group."""
        annotations = ingress.at("metadata", "annotations")
        is_octavia = self.class_of(ingress).text == "openstack"
        if is_octavia and not annotations["octavia.ingress.kubernetes.io/internal"]:
            yield _INTERNAL_BY_DEFAULT.format("Octavia", "internal: false")
        if not self.is_alb(ingress):
            return
        settings = self._shared_settings(ingress)
        class_spec = self._class_specs.get(self.class_of(ingress).text)
        if class_spec and "alibabacloud" in class_spec["controller"].text:
            yield "Alibaba's ALB may be internal or have access lists: check its AlbConfig"
        elif "scheme" not in settings:
            yield _INTERNAL_BY_DEFAULT.format("an ALB", "scheme: internet-facing")
        for name, text in settings.items():
            # The translation reports the object's own annotations.
            is_own = annotations[_ALB_PREFIX + name].text == text
            if not is_own and (advice := other_controllers.exposure_advice(name, text)):
                yield f"has `{name}` from its class or group: {advice}"


def wider_alb_pattern(path: YamlNode, annotations: YamlNode) -> str:
    """Return a pattern that covers an ALB's path with `?` or a regex; empty for other paths."""
    text = path["path"].text
    is_regex = annotations[_ALB_PREFIX + "use-regex-path-match"].text.lower() == "true"
    if is_regex and path["pathType"].text not in ("Exact", "Prefix"):
        return "/*"
    return re.sub(r"[?*]+", "*", text) if "?" in text else ""


def alb_alternatives(annotations: YamlNode, name: str) -> tuple[list[str], list[str]]:
    """Return the hosts and the path patterns that `conditions.NAME` adds to those of a rule.

    A value that a route cannot express is widened; the empty host stands for all.
    """
    hosts: list[str] = []
    paths: list[str] = []
    with suppress(*_JSON_ERRORS):  # The controller rejects such an Ingress.
        conditions = json.loads(annotations[f"{_ALB_PREFIX}conditions.{name}"].text)
        for condition in map(_with_lower_case_keys, conditions):
            for host in _condition_values(condition.get("hostheaderconfig")):
                hosts.append("" if re.search("[*?]", host.removeprefix("*.")) else host.lower())
            for path in _condition_values(condition.get("pathpatternconfig")):
                paths.append(re.sub(r"[?*]+", "*", "/" + path.removeprefix("/")))
    return hosts, paths


def has_narrower_conditions(conditions: YamlNode, host: str, path: str) -> bool:
    """Return whether `conditions.NAME` has more than alternatives to a rule's host and path."""
    own = {"host-header": host, "path-pattern": path}
    with suppress(*_JSON_ERRORS):
        parsed = map(_with_lower_case_keys, json.loads(conditions.text))
        return not all(own.get(condition["field"]) for condition in parsed)
    return True


def _condition_values(config: Any) -> list[str]:
    """Return the values of an ALB's condition; `*` stands for its regular expressions."""
    config = config or {}
    return ["*"] if config.get("regexvalues") else list(config.get("values") or ())


def is_forward_action(annotations: YamlNode, name: str) -> bool:
    """Return whether the ALB action of this name passes requests on to targets."""
    with suppress(*_JSON_ERRORS):
        action = _with_lower_case_keys(json.loads(annotations[ALB_ACTION_PREFIX + name].text))
        return bool(action["type"] == "forward")
    return False


def forwarded_services(annotations: YamlNode, name: str) -> list[str]:
    """Return the names of the Services to which the ALB action of this name passes requests."""
    with suppress(*_JSON_ERRORS):
        action = _with_lower_case_keys(json.loads(annotations[ALB_ACTION_PREFIX + name].text))
        targets = map(_with_lower_case_keys, action["forwardconfig"]["targetgroups"])
        return [str(target.get("servicename")) for target in targets]
    return []


def only_changes_protocol(annotations: YamlNode, name: str, host: str) -> bool:
    """Return whether the ALB action of this name redirects to the same host, path and query."""
    with suppress(*_JSON_ERRORS):
        action = _action_at(annotations[ALB_ACTION_PREFIX + name], host)
        kept = {"host": "#{host}", "path": "/#{path}", "query": "#{query}"}
        return all(action["redirectconfig"].get(key) in (None, kept[key]) for key in kept)
    return False


def _action_at(action: YamlNode, host: str) -> Any:
    """Parse the action of a rule for `host`; a redirect that names this host keeps the host."""
    parsed = _with_lower_case_keys(json.loads(action.text))
    if host and (parsed.get("redirectconfig") or {}).get("host") == host:
        parsed["redirectconfig"]["host"] = "#{host}"
    return parsed


def alb_action_options(
    annotations: YamlNode, name: str, host: str, notes: Notes, *, has_https: bool
) -> Options | None:
    """Return the route options for an AWS ALB action, which a rule names in place of a Service.

    If the action cannot be converted, add a note for the operator and return None. `has_https`
    says whether the ALB has served the rule by HTTPS too.
    """
    action = annotations[ALB_ACTION_PREFIX + name]
    try:
        parsed = _action_at(action, host)
        options = _convert_action(parsed)
        # Losing only the query is better than losing the redirect, whose requests would go on.
        if options is None and parsed["redirectconfig"].pop("query", None):
            options = _convert_action(parsed)
            if options is not None:
                advice = "its `query` cannot be converted; clients keep their own query"
                notes.add(action.place, f"actions.{name}", advice)
    except _JSON_ERRORS:
        options = None
    if options is None:
        advice = "cannot be converted: write a route with `redirect` or `refuse` in its place"
        notes.add(action.place, f"actions.{name}", ROUTE_LOST + advice)
    elif "redirect" in options and _may_lack_https(parsed["redirectconfig"], has_https=has_https):
        advice = (
            "keeps the request's protocol, but a `redirect` has a fixed one; check that its port "
            "expects https"
        )
        notes.add(action.place, f"actions.{name}", advice)
    return options


def _convert_action(action: Any) -> Options | None:
    """Return the route options for a fixed response or a redirect; None if it has no equivalent."""
    if action["type"] == "fixed-response":
        fixed_response = action["fixedresponseconfig"]
        status = str(fixed_response["statuscode"])
        text = fixed_response.get("messagebody", "")
        response = fixed_answer(status, text, fixed_response.get("contenttype", ""))
        # An error status without a usable body becomes a plain refusal.
        if int(status) >= 400 and not (text and response):
            return refusal_option(int(status))
        return None if response is None else {"answer": response}

    # Any other type of action lacks this key, and the caller handles the `KeyError`.
    return _convert_redirect(action["redirectconfig"])


def _convert_redirect(redirect: Any) -> Options | None:
    """Return the route options for a `redirectConfig`; None if it has no equivalent."""
    port = str(redirect.get("port", "#{port}"))
    if _inherits_protocol(redirect):
        protocol = "http" if port == "80" else "https"
    else:
        protocol = redirect["protocol"].lower()
    host = redirect.get("host", "#{host}")
    url = f"{protocol}://{host}"
    path = redirect.get("path") or "/#{path}"
    query = redirect.get("query", "#{query}")
    keeps_target = path == "/#{path}" and query == "#{query}"
    if keeps_target and host == "#{host}" and (protocol == "https" or _inherits_protocol(redirect)):
        return None  # The ALB applies this redirect only at one listener; a route would loop.
    if port not in ("#{port}", "443" if protocol == "https" else "80"):
        url += f":{port}"

    # A `redirect` without a path keeps the request's path and query.
    if not keeps_target:
        parameters = query.split("&")
        own_query = "&".join(parameter for parameter in parameters if parameter != "#{query}")
        url += f"{path}?{own_query}" if own_query else path
        if "#{query}" in parameters:
            url += "{query}"
    options: Options = {"path_regex": "^/(.*)"} if "#{path}" in url else {}
    url = url.replace("#{host}", "{host}").replace("#{path}", "{1}")
    if "#{" in url or not is_valid_option("listener.*.routes.*.redirect", url):
        return None
    status = 301 if redirect.get("statuscode") == "HTTP_301" else 302
    return {**options, "redirect": url, "redirect_status": status}


def _inherits_protocol(redirect: Any) -> bool:
    """Return whether a `redirectConfig` keeps the protocol of the request."""
    return bool(redirect.get("protocol", "#{protocol}").lower() == "#{protocol}")


def _may_lack_https(redirect: Any, *, has_https: bool) -> bool:
    """Return whether a `redirectConfig` inherits its protocol, and HTTPS is a doubtful guess."""
    if not _inherits_protocol(redirect):
        return False
    port = str(redirect.get("port", "#{port}"))
    if port == "#{port}":
        return not has_https and redirect.get("host", "#{host}") == "#{host}"
    return port not in ("80", "443")


def _with_lower_case_keys(parsed: Any) -> Any:
    """Return parsed JSON with keys in lower case, because people write `Type` and `type`."""
    if isinstance(parsed, dict):
        return {key.lower(): _with_lower_case_keys(value) for key, value in parsed.items()}
    return parsed
