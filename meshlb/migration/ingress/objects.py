"""Imports Kubernetes Ingress objects, with the translation that running nodes use for them.

The result is a static file, so Services become DNS names, and Secrets become mounted files. If an
access rule cannot be enforced, the import fails closed: it puts a route that refuses everybody in
front of the object's routes, which the operator can delete after a review.

`_Reader.read` splits each Ingress by host, and runs `translate_host` on each host. It adds the
routes to the listeners of the `Draft`, the meshlb configuration under construction. The translation
calls back into `_Reader` for pools and Secrets. It returns a `Finding` for whatever meshlb cannot
reproduce, and each becomes a note for the operator: an input line, a setting and some advice.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path, PurePath
from typing import Final

from meshlb.config.loader import read_users
from meshlb.config.schema.route import CONDITIONS, FURTHER_CONDITIONS
from meshlb.files.existence import file_exists
from meshlb.foreign_syntax.source import SourceLine, UnreadableError
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation import other_controllers
from meshlb.kubernetes.translation.annotations import PREFIXES, Annotations
from meshlb.kubernetes.translation.config_map import (
    REAL_IP_FLAGS,
    UNDERSCORES_KEY,
    ControllerConfig,
)
from meshlb.kubernetes.translation.drafts import HostDraft, RouteDraft, service_port_of
from meshlb.kubernetes.translation.host import translate_host
from meshlb.kubernetes.translation.listener_headers import ingress_nginx_headers
from meshlb.kubernetes.translation.locations import (
    EXACT,
    paths_in,
    wider_hosts,
)
from meshlb.kubernetes.translation.objects import (
    HAS_OTHER_TLS,
    SERVICE_UPSTREAM,
    Finding,
    HashKey,
    HostIngress,
    RejectedError,
    external_backends,
    may_refuse_clients,
)
from meshlb.kubernetes.translation.pools import HASHED_TTL
from meshlb.kubernetes.translation.routes import TO_HTTPS
from meshlb.migration import defaults
from meshlb.migration.addresses import backend_address
from meshlb.migration.draft import (
    NOT_FOUND,
    Draft,
    ListenerDraft,
    LostRule,
    Options,
    Requests,
    Row,
    is_valid_option,
    parse_number,
    to_label,
)
from meshlb.migration.ingress import controllers
from meshlb.migration.ingress.controllers import INGRESS_NGINX, Controllers
from meshlb.migration.ingress.yaml_nodes import YamlNode, documents
from meshlb.migration.nginx.key_variables import RequestVariables
from meshlb.migration.notes import NOT_STICKY, ROUTE_LOST
from meshlb.migration.session_keys import SHARED_KEY_ADVICE, URL_HASH_ADVICE, ForeignKey
from meshlb.model import Address

HTTP_PORT: Final = 8080
HTTPS_PORT: Final = 8443
"""The listeners' ports, which a container may bind to; its Service has 80 and 443."""

_LOSES_AFFINITY: Final = re.compile(
    r"^(?:affinity|upstream-hash-by|meshlb\.io/shared-key) .*; ignored$|has sticky sessions in "
    r"|^\S*/\S*(?:sticky|persistence|affinity)|stickiness\.enabled=true"
    r"|^\S*/(?:load-balance|balance-algorithm|lb-method) (?:ip_hash|hash|hdr|source|ur[il])"
)
"""Matches the findings that mean lost stickiness, whose advice gets the prefix `NOT_STICKY`."""

_LOSES_PATH: Final = re.compile(r"(?:paths|requests|covers) get 503|^needs `use-regex`")
"""Matches the advice for a path that the old controller served, and the new file does not."""

SECRETS_DIRECTORY: Final = PurePath("/etc/meshlb/tls")
"""The folder where Secrets are mounted, each in a subfolder of its name."""

ROUTES_MAX: Final = 100_000
"""The most paths in all Ingress objects together. An import with more of them fails."""

_LISTENER_ANNOTATIONS: Final = ("ssl-passthrough",)
"""The beginnings of the annotations that become options of a listener."""

_restricts_nobody = re.compile(
    r"no-auth-locations|enable-auth-access-log|nginx-status-ipv[46]-whitelist"
).fullmatch
"""Matches the keys of the ConfigMap that only sound like an access rule for applications."""

_ACTION_PORT: Final = "use-annotation"
"""The port with which an AWS ALB takes the name of a Service for that of an action."""

_CHART_LABELS: Final = ("helm.sh/chart", "app.kubernetes.io/name")
"""The labels that name the program to which an object belongs."""

_OTHER_TLS_ADVICE: Final = (
    "plain HTTP is now redirected, and HSTS covers all subdomains for a year, as in ingress-nginx: "
    "remove the `redirect` and `Strict-Transport-Security` if your clients need plain HTTP"
)

_SHARED_HOST_ADVICE: Final = (
    "belongs to the class that --ingress-class names, so this object only refuses its paths there:"
    " import its class separately"
)

_is_local_address = re.compile(r"localhost:|127\.|\[::1\]|unix:|/").match
"""Matches loopback addresses and Unix sockets."""


def read(
    text: str, start: SourceLine, draft: Draft, *, secrets: PurePath, ingress_class: str = ""
) -> None:
    """Fill `draft` from the Ingress objects in a text, whose first line is `start`.

    `ingress_class` is the class that the user wants the listeners to serve; it may be empty.

    Raises:
        UnreadableError: the text is neither YAML nor JSON, or has no Ingress of that class.
    """
    objects_by_kind: dict[str, list[YamlNode]] = {}
    for document in documents(text, start):
        for manifest in _objects_in(document):
            # The API server names the kind only once, as in `IngressList`.
            kind = (manifest["kind"] or document["kind"]).text.lower().removesuffix("list")
            objects_by_kind.setdefault(kind, []).append(manifest)
    if "ingress" not in objects_by_kind:
        raise UnreadableError(
            f"{start.file}: expected an object of the kind Ingress, and found none"
        )

    services = {_name_of(manifest): manifest for manifest in objects_by_kind.get("service", ())}
    known_controllers = Controllers(objects_by_kind, ingress_class)
    _Reader(draft, services, secrets, known_controllers).read(objects_by_kind["ingress"])
    draft.defaults |= defaults.INGRESS_NGINX_DEFAULTS
    for kind, objects in objects_by_kind.items():
        for manifest in objects:
            _note_other_object(kind, manifest, draft, known_controllers)


def _note_other_object(
    kind: str, manifest: YamlNode, draft: Draft, known_controllers: Controllers
) -> None:
    """Add notes if `manifest` is a controller's ConfigMap, or another kind of routing object."""
    name = _name_of(manifest).name
    notes = draft.notes
    # A Helm chart's `fullnameOverride` changes the names of its objects, but not these labels.
    labels = manifest.at("metadata", "labels")
    is_labelled = any("ingress" in labels[key].text for key in _CHART_LABELS)
    if kind == "configmap" and (is_labelled or "nginx" in name):
        for key, value in manifest["data"].items():
            # With several classes, the ConfigMap may be that of another one.
            if key != UNDERSCORES_KEY or known_controllers.has_several_classes:
                _note_config_map_key(key, value, draft)
            elif not ControllerConfig.from_data({key: value.text}).drops_underscore_headers:
                for listener in draft.listeners:
                    listener.options.pop("drop_underscore_headers", None)
    elif kind == "service" and (is_labelled or re.search("ingress|nginx|traefik|haproxy", name)):
        # This is probably the Service through which clients reached the old controller.
        for restriction in controllers.service_restrictions(manifest):
            draft.lost.append(LostRule(*restriction, lambda: draft.listeners))
    elif re.search("gateway|middleware|httpproxy|route|virtualserv", kind):
        advice = "is not an Ingress; left out"
        if kind.endswith(("route", "routetcp", "routeudp", "proxy", "server", "service")):
            advice = ROUTE_LOST + advice
        notes.add(manifest.place, f"{manifest['kind'].text} {name}", advice)


def _note_config_map_key(key: str, value: YamlNode, draft: Draft) -> None:
    """Add a note for a key of the ConfigMap, and close all listeners if it restricts access."""
    advice = "" if _restricts_nobody(key) else other_controllers.exposure_advice(key, value.text)
    if not advice and ControllerConfig.from_data({key: value.text}).fault:
        advice = other_controllers.LOGIN_ADVICE  # A node rejects it too.
    # A snippet restricts access only if it has a directive that may refuse clients.
    is_closed = bool(advice) and (
        bool(may_refuse_clients(value.text)) or not key.endswith(("snippet", "snippets"))
    )
    is_on = value.text.lower() == "true"
    if (is_closed and key == "proxy-real-ip-cidr") or (is_on and key in REAL_IP_FLAGS):
        is_closed = True
        advice = "set `trusted_proxies` of the listeners, or clients behind a proxy are not known"
        for listener in draft.listeners:
            if listener.protocol == "http":
                listener.options["client_header"] = "X-Forwarded-For"
        # A proxy that sends another header might pass an address list, and so everybody.
        rows = (row for listener in draft.listeners for row in listener.all_routes)
        if not any(_tests_address(row.options) for row in rows):
            draft.notes.add(value.place, key, advice)
            return
    if is_closed:
        draft.lost.append(LostRule(value.place, key, advice, lambda: draft.listeners))
    else:
        draft.notes.add(value.place, key, "the import does not read the controller's ConfigMap")


def _tests_address(options: Options) -> bool:
    """Return whether a route, or one of its further conditions, depends on the client's address."""
    further = (*options.get("also", ()), *options.get("unless", ()))
    return bool(options.keys() & {"from", "not_from"}) or any(map(_tests_address, further))


def _advice_prefix(finding: Finding, value: YamlNode) -> str:
    """Return the prefix that marks a finding's advice as a lost route or lost stickiness, or "".

    `value` is the YAML value that the finding is about.
    """
    if _LOSES_PATH.search(finding.advice):
        return ROUTE_LOST
    loses_affinity = _LOSES_AFFINITY.search(f"{finding.subject} {value.text} {finding.advice}")
    return NOT_STICKY if loses_affinity else ""


def _objects_in(document: YamlNode) -> Iterator[YamlNode]:
    """Yield the objects in a document: the document itself, or the items of a `List`."""
    if document["kind"].text.lower().endswith("list"):
        yield from document["items"].elements()
    elif document["kind"]:
        yield document
    else:  # The document may be a plain list of objects.
        yield from document.elements()


def _name_of(manifest: YamlNode) -> Name:
    metadata = manifest["metadata"]
    return Name(metadata["namespace"].text or "default", metadata["name"].text)


def _age_key(manifest: YamlNode) -> tuple[bool, str]:
    created = manifest.at("metadata", "creationTimestamp").text
    return not created, created


def _services_of(ingress: YamlNode) -> Iterator[str]:
    """Yield the names of the Services that an Ingress refers to."""
    spec = ingress["spec"]
    paths = (
        path for rule in spec["rules"].elements() for path in rule.at("http", "paths").elements()
    )
    for backend in (spec["defaultBackend"], spec["backend"], *(path["backend"] for path in paths)):
        name, port = controllers.service_of(backend)
        if name and port != _ACTION_PORT:
            yield name


def _annotation(ingress: YamlNode, name: str) -> YamlNode:
    """Return an annotation of ingress-nginx, under its current prefix or its earlier one."""
    annotations = ingress.at("metadata", "annotations")
    return annotations[PREFIXES[0] + name] or annotations[PREFIXES[1] + name]


def _is_canary(ingress: YamlNode) -> bool:
    nodes = ingress.at("metadata", "annotations")
    return Annotations({key: node.text for key, node in nodes.items()}, {}).flag("canary")


def _port_of(service: YamlNode, port: str) -> YamlNode | None:
    """Return the TCP port of a Service with this name or number, or else with this `targetPort`."""
    ports = service.at("spec", "ports").elements()
    tcp_ports = [each for each in ports if each["protocol"].text in ("", "TCP")]
    keys = "name", "port", "targetPort"
    return next((each for key in keys for each in tcp_ports if each[key].text == port), None)


class _Reader:
    """Reads all Ingress objects of one import into a draft.

    It also implements `TranslationContext`, the protocol through which `translate_host` asks for
    pools and for the files of Secrets.
    """

    is_in_cluster = True
    is_import = allows_snippets = True

    def __init__(
        self,
        draft: Draft,
        services: dict[Name, YamlNode],
        secrets: PurePath,
        known_controllers: Controllers,
    ) -> None:
        self.controllers = known_controllers
        self.draft = draft
        self.notes = draft.notes
        self.services = services
        self.secrets = secrets
        self.ingresses: dict[Name, YamlNode] = {}
        self.subject_nodes: dict[tuple[Name, str], YamlNode] = {}
        """The YAML node whose line a note should name, by Ingress and `Finding.subject`."""
        self.hosts: dict[str, list[HostIngress]] = {}
        """For each host, the parts of the Ingresses that concern it; "" is the default host."""
        self.secret_namespaces: dict[str, str] = {}
        """For each name of a Secret, the namespace in which it was first seen."""
        self.pool_names: dict[str, str] = {}
        """The name of each pool that has been added, by the `repr` of its options."""
        self.certificates: dict[PurePath, SourceLine] = {}
        """The folder of each TLS Secret, and the line that first names it."""
        self.passthrough_pools: dict[str, str] = {}
        """The pool of each host with `ssl-passthrough`, whose backends terminate TLS."""
        self.passthrough_ingresses: set[Name] = set()
        self.passthrough_ports: set[tuple[str, str, str]] = set()
        """The namespace, the Service and the port of each pool in `passthrough_pools`."""
        self.controller_by_ingress: dict[Name, str] = {}
        self.chosen_hosts: set[str] = set()
        """The hosts of the Ingresses that are not passed over for another class."""
        self.path_count = 0
        self.is_for_nginx = False
        """Whether the class or an annotation of any Ingress says that nginx has served them."""

    def read(self, ingresses: Sequence[YamlNode]) -> None:
        """Translate the Ingresses, and add listeners for HTTP, HTTPS and TLS passthrough."""
        self.is_for_nginx = any(map(self.controllers.names_nginx, ingresses))
        # The oldest Ingress wins a conflict. One that was never applied counts as the newest.
        # The class that the user has named comes before all others.
        by_age = sorted(ingresses, key=_age_key)
        for ingress in sorted(by_age, key=self.controllers.is_passed_over):
            self._read_ingress(ingress)
        for host in self.passthrough_pools:
            # An Ingress that shares its host keeps its paths, or others would bypass their rules.
            if len(parts := self.hosts[host]) == 1:
                self.hosts[host] = [_https_redirect_of(parts[0])]

        # ingress-nginx buffers requests by default, whereas meshlb does not.
        config = ControllerConfig({"proxy-request-buffering": "on"})
        source_line = ingresses[0].place
        drafts = {
            host: translate_host(host, self.hosts[host], self, config, {})
            # Exact hosts come first, then wildcards, then the default host "".
            for host in sorted(self.hosts, key=lambda host: (not host, "*" in host))
        }
        for host, host_draft in drafts.items():
            self._add_host_notes(host, host_draft)

        # Routes are then tried in the order of the file, instead of the most specific one first.
        options: Options = {"first_route_wins": True}
        http_listener = self.draft.add_listener(
            source_line, "http", Address("0.0.0.0", HTTP_PORT), "port 80 of the Ingress", **options
        )
        http_listener.options["headers"] = ingress_nginx_headers(config, has_tls=False)
        http_listener.routes = self._route_rows(
            {host: self._http_routes(host_draft) for host, host_draft in drafts.items()}
        )
        tls_routes = _https_routes(drafts)
        if tls_routes:
            self._add_https(source_line, tls_routes, ingress_nginx_headers(config, has_tls=True))
            self._add_client_checks([drafts[host] for host in tls_routes])

        has_nginx = INGRESS_NGINX in self.controller_by_ingress.values()
        for listener in self.draft.listeners:
            if has_nginx:
                listener.options["drop_underscore_headers"] = True
            # A listener traces only the routes that ask for it.
            if any(row.options.get("trace") for row in listener.routes):
                listener.options["tracing"] = {"by_default": False}

        # If the HTTPS listener has taken its port, passthrough gets the next one.
        passthrough_port = HTTPS_PORT + 1 if tls_routes else HTTPS_PORT
        self._add_passthrough(source_line, passthrough_port)

    # Objects ---------------------------------------------------------------------------------

    def _read_ingress(self, ingress: YamlNode) -> None:
        """Split an Ingress by host, and add the parts to `hosts`."""
        name = _name_of(ingress)
        spec = ingress["spec"]
        while name in self.ingresses:  # Keep objects of the same name apart.
            name = Name(name.namespace, f"{name.name}+")
        self.ingresses[name] = ingress
        controller = self.controller_by_ingress[name] = self.controllers.controller_of(ingress)
        services = {
            each: self.services.get(Name(name.namespace, each)) for each in _services_of(ingress)
        }
        for restriction in self.controllers.restrictions(ingress, services):
            self._fail_closed(name, *restriction)

        annotations = self._read_annotations(name, ingress)
        common_spec: Options = {}
        if default_backend := spec["defaultBackend"] or spec["backend"]:
            common_spec["defaultBackend"] = self._read_backend(name, default_backend)
        self.subject_nodes[name, "defaultBackend"] = default_backend
        # In ingress-nginx, the default backend of an Ingress with rules serves only their hosts.
        rules_by_host: dict[str, list[Options]] = {}
        is_for_own_hosts = self.is_for_nginx and controller == INGRESS_NGINX
        if common_spec and not (is_for_own_hosts and any(spec["rules"].elements())):
            rules_by_host[""] = []
        for rule in spec["rules"].elements():
            paths = [self._read_path(name, path) for path in rule.at("http", "paths").elements()]
            # Of two equal paths the first is kept, which should be the one with a Service.
            paths.sort(key=lambda path: not path["backend"])
            rules_by_host.setdefault(rule["host"].text.lower(), []).append(
                {"http": {"paths": paths}}
            )

        if self.controllers.is_passed_over(ingress):
            for host in [each for each in rules_by_host if each in self.chosen_hosts]:
                self._refuse_paths(name, host, rules_by_host.pop(host))
        else:
            self.chosen_hosts.update(rules_by_host)

        passthrough_hosts = self._read_passthrough(name, rules_by_host)
        # An Ingress whose hosts are all passed through needs none of its certificates.
        is_all_passed = passthrough_hosts and rules_by_host.keys() <= {"", *passthrough_hosts}
        tls_hosts = set() if is_all_passed else self._read_tls(name, spec)
        if controller != INGRESS_NGINX and tls_hosts:
            self.notes.add(spec["tls"].place, "tls", _OTHER_TLS_ADVICE)
        for host, host_rules in rules_by_host.items():
            # A `tls` entry covers the host if it names no host, this one, or its wildcard.
            has_tls = not tls_hosts.isdisjoint(("", host, f"*.{host.partition('.')[2]}"))
            host_spec = {**common_spec, "rules": host_rules, "tls": [{}] if has_tls else []}
            host_spec[HAS_OTHER_TLS] = bool(tls_hosts) and not has_tls
            # The empty mappings are the Services and Secrets, which only a running node fills in.
            part = HostIngress(name, annotations, host_spec, {}, {})
            if host in passthrough_hosts:
                forced = {**annotations, f"{PREFIXES[0]}force-ssl-redirect": "true"}
                part = replace(part, annotations=forced)
            self.hosts.setdefault(host, []).append(part)

    def _refuse_paths(self, name: Name, host: str, rules: list[Options]) -> None:
        """Refuse the paths that an Ingress of another class has at a host of the chosen class.

        Its annotations are left out: some would change the whole host, or replace its rules.
        """
        ingress = self.ingresses[name]
        self.notes.add(ingress.place, f"host {host or '*'}", ROUTE_LOST + _SHARED_HOST_ADVICE)
        refusal = {"backend": {"options": {"refuse": 403}}}
        paths = [path | refusal for rule in rules for path in rule["http"]["paths"]]
        if paths and not _is_canary(ingress):
            spec = {"rules": [{"http": {"paths": paths}}], "tls": []}
            self.hosts[host].append(HostIngress(name, {}, spec, {}, {}))

    def _read_annotations(self, name: Name, ingress: YamlNode) -> dict[str, str]:
        """Return the annotations for `translate_host`, without those that this module handles."""
        annotations = {}
        is_nginx = self.controller_by_ingress[name] == INGRESS_NGINX
        for key, value in ingress.at("metadata", "annotations").items():
            subject = key.partition("/")[2] if key.startswith(PREFIXES) else key
            self.subject_nodes[name, subject] = value
            if "cert-manager.io/" in key and "issuer" in key:
                advice = (
                    "HTTP-01 needs an Ingress controller: use DNS-01, and run `meshlb reload` "
                    "after each renewal"
                )
                self.notes.add(value.place, key, advice)
            elif is_nginx and not subject.startswith(_LISTENER_ANNOTATIONS):
                annotations[key] = value.text
            elif not is_nginx and controllers.is_harmless(key, value.text):
                annotations[key] = value.text  # The translation notes what is lost.
        return annotations

    def _read_path(self, name: Name, path: YamlNode) -> Options:
        """Return a path as the API server would send it."""
        self.path_count += 1
        if self.path_count > ROUTES_MAX:
            raise UnreadableError(
                f"{path.place}: expected at most {ROUTES_MAX:,} paths in all Ingress objects; "
                "import them in parts"
            )

        text, path_type = controllers.path_of(path, self.controller_by_ingress[name])
        self.subject_nodes[name, f"path {text}"] = path["path"]
        backend = self._read_backend(name, path["backend"])
        return {"path": text, "pathType": path_type, "backend": backend}

    def _read_backend(self, name: Name, backend: YamlNode) -> Options:
        """Return a backend as the API server would send it; it is empty if it is not a Service."""
        service, port = controllers.service_of(backend)
        self.subject_nodes.setdefault((name, f"service {service}"), backend)
        return (
            {} if port == _ACTION_PORT else {"service": {"name": service, "port": {"name": port}}}
        )

    def _read_tls(self, name: Name, spec: YamlNode) -> set[str]:
        """Collect the Secrets with certificates, and return the hosts with TLS; "" is any host."""
        hosts: set[str] = set()
        for tls_entry in spec["tls"].elements():
            hosts.update([host.text.lower() for host in tls_entry["hosts"].elements()] or [""])
            if secret := tls_entry["secretName"]:
                folder = self._secret_folder(name.namespace, secret.text)
                self.certificates.setdefault(folder, secret.place)
        return hosts

    def _read_passthrough(self, name: Name, rules_by_host: dict[str, list[Options]]) -> set[str]:
        """Record the hosts whose TLS an Ingress passes through, and return them.

        As in ingress-nginx, the Service at `/` of a named host gets all its TLS. Any other Service
        is reached only through routes, with its access rules.
        """
        ingress = self.ingresses[name]
        nodes = ingress.at("metadata", "annotations")
        values = Annotations({key: node.text for key, node in nodes.items()}, {})
        hosts: set[str] = set()
        is_ignored = values.flag("canary") or self.controller_by_ingress[name] != INGRESS_NGINX
        if is_ignored or not values.flag("ssl-passthrough"):
            return hosts
        for host, rules in rules_by_host.items():
            part = HostIngress(name, {}, {"rules": rules}, {}, {})
            prefixes = (path for path in paths_in(part.spec) if path.kind != EXACT)
            roots = (service_port_of(path) for path in prefixes if path.text == "/")
            # ingress-nginx compares the server name literally, and applies a wildcard's own rules.
            is_named = host and "*" not in host
            service_port = next(roots, None)
            if is_named and service_port:
                if older := self._other_root_owner(host, name, service_port):
                    advice = f"{older} is older, and has the path / of {host}; annotate that object"
                    self._add_note(name, Finding("ssl-passthrough", advice), is_rejected=True)
                    continue
                hosts.add(host)
                self.passthrough_ingresses.add(name)
                self.passthrough_ports.add((name.namespace, *service_port))
                try:
                    pool = self.add_service_pool(part, *service_port, {})
                    self.passthrough_pools.setdefault(host, pool)
                except RejectedError as error:
                    self._add_note(name, error.finding, is_rejected=True)
            elif rules:
                advice = (
                    "needs a host without `*`, and a Service at the path / of this object; ignored"
                )
                if service_port:  # ingress-nginx terminates TLS, and encrypts again for these pods.
                    advice += ". Its pods expect TLS: add `backend-protocol: HTTPS` and `tls`"
                finding = Finding("ssl-passthrough", advice)
                self._add_note(name, finding, is_rejected=service_port is not None)
        return hosts

    def _other_root_owner(
        self, host: str, name: Name, service_port: tuple[str, str]
    ) -> Name | None:
        """Return the older Ingress that routes `/` of `host` to another Service, if any does."""
        if host in self.passthrough_pools:  # The older Ingress keeps the host anyway.
            return None
        for part in self.hosts.get(host, ()):
            root = next((path for path in paths_in(part.spec) if path.text == "/"), None)
            if root and not _is_canary(self.ingresses[part.name]):
                is_same_namespace = part.name.namespace == name.namespace
                is_same_service = is_same_namespace and service_port_of(root) == service_port
                return None if is_same_service else part.name
        return None

    # The `TranslationContext` protocol -------------------------------------------------------

    def _secret_folder(self, namespace: str, secret: str) -> PurePath:
        """Return the folder for a Secret that is named as `NAME` or `NAMESPACE/NAME`."""
        named_namespace, _, name = secret.rpartition("/")
        namespace = named_namespace or namespace
        # If Secrets of several namespaces have one name, the later ones get a suffix.
        is_first = self.secret_namespaces.setdefault(name, namespace) == namespace
        return self.secrets / to_label(name if is_first else f"{name}-{namespace}")

    def read_hash_key(self, text: str) -> HashKey | None:
        """Convert the value of `upstream-hash-by` like the key of a `hash` in nginx's files."""
        keys = RequestVariables({}).keys_of(text)
        if not keys or any(key.note.startswith(NOT_STICKY) for key in keys):
            return None
        if keys[0].hash_by:
            return HashKey({"hash_by": keys[0].hash_by}, keys[0].note)
        return HashKey({"sticky": [key.rule(HASHED_TTL) for key in keys]}, keys[0].note)

    def users_file(self, ingress: HostIngress, secret: str, *, is_map: bool) -> Path:
        """Return the mounted htpasswd file of a Secret; raise `ValueError` if it is unusable."""
        if is_map:
            raise ValueError("expected the users in the key `auth`, as htpasswd writes them")
        path = Path(self._secret_folder(ingress.name.namespace, secret) / "auth")
        try:
            read_users(path)
        except ValueError as error:
            raise ValueError(f"{error}. Mount the Secret there, and import again") from None
        return path

    def client_ca_options(self, ingress: HostIngress, secret: str) -> Options:
        """Return the TLS options for the CA in a Secret, and for its CRL if that is mounted."""
        folder = Path(self._secret_folder(ingress.name.namespace, secret))
        try:
            has_crl = file_exists(folder / "ca.crl")
        except OSError as error:
            raise ValueError(
                f"cannot tell whether {folder} has a ca.crl: {error.strerror}."
                " Import as a user who may read the Secret"
            ) from None
        crl_option = {"client_crl": str(folder / "ca.crl")} if has_crl else {}
        return {"client_ca": str(folder / "ca.crt"), **crl_option}

    def add_service_pool(self, ingress: HostIngress, service: str, port: str, pool: Options) -> str:
        """Add a pool that finds a Service through DNS, and return the pool's name.

        `port` is a number or a name, and `pool` has the options that annotations ask for.
        """
        name = Name(ingress.name.namespace, service)
        source_line = self._service_line(ingress.name, service)
        manifest = self.services.get(name, YamlNode(source_line))  # Empty unless it was imported.
        is_headless = manifest.at("spec", "clusterIP").text == "None"
        is_external = manifest.at("spec", "type").text == "ExternalName"
        port_number = parse_number(port)
        port_name = port
        if service_port := _port_of(manifest, port):
            # A headless or external Service has no cluster IP that forwards to `targetPort`.
            target = service_port["targetPort"].text if is_headless or is_external else ""
            port_number = parse_number(target or service_port["port"].text)
            if is_external:  # It has no pods that could give a named `targetPort` its number.
                port_number = port_number or parse_number(service_port["port"].text)
            port_name = service_port["name"].text
        if not (port_number or port_name):
            advice = "expected a name for its port, or a number as its `targetPort`"
            raise RejectedError(f"service {service}", advice)

        host = f"{service}.{name.namespace}.svc.cluster.local"
        host = manifest.at("spec", "externalName").text if is_external else host
        # `service_upstream` asks for the Service's own address, which its DNS name gives anyway.
        options = {
            option: setting for option, setting in pool.items() if option != SERVICE_UPSTREAM
        }
        # An `externalName` that is an IP address needs no discovery.
        if (
            port_number
            and port_number < 1 << 16
            and (backends := external_backends(host, port_number))
        ):
            return self.add_static_pool(ingress, {**options, "backend": backends})
        # A port whose number is unknown is looked up by its name, in an SRV record.
        source = f"dns:{host}:{port_number}" if port_number else f"srv:_{port_name}._tcp.{host}"
        if not is_valid_option("pool.*.discover", source):
            raise RejectedError(f"service {service}", "expected a valid name and port")

        self._note_service_annotations(ingress.name, manifest)
        expects_tls = (*name, port) in self.passthrough_ports
        if expects_tls and "tls" not in pool and ingress.name not in self.passthrough_ingresses:
            advice = "its pods expect TLS by `ssl-passthrough`: add `backend-protocol: HTTPS`"
            self.notes.add(source_line, f"service {service}", ROUTE_LOST + advice)
        if pool.keys() & {"sticky", "hash_by"} and not is_headless:
            advice = (
                "sticky sessions need the addresses of the pods: use a headless Service here "
                "(`clusterIP: None`), with the port of the pods"
            )
            self.notes.add(source_line, f"service {service}", NOT_STICKY + advice)
        if "hash_by" in pool:
            self.notes.add(source_line, f"service {service}", URL_HASH_ADVICE)
        for rule in pool.get("sticky", ())[:1]:
            # The key may look like one that many clients share, such as the id of a chat room.
            if "shared" not in rule and ForeignKey(rule["by"], rule.get("name", "")).is_shared:
                options["sticky"] = [{**rule, "shared": True}]
                self.notes.add(source_line, f"the key of service {service}", SHARED_KEY_ADVICE)

        # The pool is named after the Service, with the namespace if another one has that name.
        title = f"service {name}"
        is_name_free = service not in self.draft.pools or self.draft.pools[service].title == title
        pool_name = service if is_name_free else f"{service}-{name.namespace}"
        return self._find_or_add_pool(
            source_line, pool_name, title, {**options, "discover": source}
        )

    def is_pool_overridden(
        self, ingress: HostIngress, service: str, port: str, pool: Options
    ) -> bool:
        """Return False: an import has no existing file whose pools could replace a Service's."""
        return False

    def add_static_pool(self, ingress: HostIngress, pool: Options) -> str:
        """Add a pool whose options list its backends, and return its name."""
        addresses = [backend["address"] for backend in pool["backend"]]
        if any(map(_is_local_address, addresses)):
            raise RejectedError(addresses[0], "is on the machine of the old controller")
        address = backend_address(addresses[0])
        source_line = self.ingresses[ingress.name].place
        assert address is not None
        return self._find_or_add_pool(
            source_line, f"{address.host}-{address.port}", addresses[0], pool
        )

    def _find_or_add_pool(
        self, source_line: SourceLine, name: str, title: str, options: Options
    ) -> str:
        """Return the name of the pool with these options, which is added if it is new."""
        if (key := repr(options)) not in self.pool_names:
            pool = self.draft.add_pool(source_line, name, title)
            pool.options = dict(options)
            pool.backends = [
                Row(source_line, backend) for backend in pool.options.pop("backend", ())
            ]
            self.pool_names[key] = pool.name
        return self.pool_names[key]

    # Notes -----------------------------------------------------------------------------------

    def _service_line(self, name: Name, service: str) -> SourceLine:
        """Return the line at which the Ingress `name` first refers to `service`."""
        return self.subject_nodes[name, f"service {service}"].place

    def _note_service_annotations(self, name: Name, service: YamlNode) -> None:
        """Note a Service's annotations for controllers; an access rule closes Ingress `name`."""
        for key, value in service.at("metadata", "annotations").items():
            # `Controllers` has closed the Ingress of another controller for any other annotation.
            is_noted = self.controller_by_ingress[
                name
            ] != INGRESS_NGINX and not controllers.is_harmless(key, value.text)
            if not is_noted and (finding := other_controllers.finding_of(key, value.text)):
                advice = _advice_prefix(finding, value) + finding.advice
                report = (
                    partial(self._fail_closed, name) if finding.is_access_rule else self.notes.add
                )
                report(value.place, finding.quoted, advice)

    def _add_host_notes(self, host: str, host_draft: HostDraft) -> None:
        """Turn the findings and the rejected Ingresses of one host into notes for the operator."""
        for name, findings in host_draft.findings.items():
            for finding in findings:
                if finding != host_draft.rejected.get(name):
                    self._add_note(name, finding)
            force_redirect = _annotation(self.ingresses[name], "force-ssl-redirect")
            if force_redirect.text.lower() == "true" and not host_draft.has_tls:
                advice = "set `trusted_proxies` to the TLS-terminating proxy, or redirects loop"
                self.notes.add(force_redirect.place, f"force-ssl-redirect of {host}", advice)

        for name, finding in host_draft.rejected.items():
            advice = finding.advice
            if not _is_canary(self.ingresses[name]):  # A canary has no routes of its own.
                advice += f"; {name} is rejected, so everybody gets 503"
            self._add_note(name, finding._replace(advice=advice), is_rejected=True)

    def _add_note(self, name: Name, finding: Finding, *, is_rejected: bool = False) -> None:
        """Add a note for a finding of the Ingress `name`; fail closed if it is an access rule."""
        node = self.subject_nodes.get((name, finding.subject), self.ingresses[name])
        source_line = node.place
        setting = finding.quoted
        advice = finding.advice
        if finding.line:
            # The finding is about one line of a snippet, and its advice begins with that directive.
            snippet_lines = [snippet_line for snippet_line, _ in node.lines()]
            source_line = snippet_lines[min(finding.line, len(snippet_lines)) - 1]
            setting, _, advice = advice.partition(": ")
        if finding.is_access_rule:
            self._fail_closed(name, source_line, setting, advice, finding)
        elif is_rejected:
            self.notes.add(source_line, setting, ROUTE_LOST + advice)
        else:
            self.notes.add(source_line, setting, _advice_prefix(finding, node) + advice)

    def _fail_closed(
        self,
        name: Name,
        source_line: SourceLine,
        setting: str,
        advice: str,
        access_rule: Finding | None = None,
    ) -> None:
        """Record an access rule that cannot be converted, so that its requests get refused.

        These are the requests for the routes of the Ingress `name`, or for all routes of its hosts
        if the rule covers them. `access_rule` is the finding about the rule, if there is one.
        """

        def affected_requests() -> Iterator[Requests]:
            """Yield the requests to refuse; this is called once the draft is finished."""
            if name in self.passthrough_ingresses:
                yield from (
                    Requests(listener, {})
                    for listener in self.draft.listeners
                    if listener.protocol == "tcp"
                )

            rows = self._admitting_routes.get(str(name), [])
            is_canary = _is_canary(self.ingresses[name])
            # A canary has no routes of its own, and ingress-nginx ignores the access rules in its
            # annotations.
            if is_canary and not access_rule:
                hosts = (
                    host
                    for host, parts in self.hosts.items()
                    if any(part.name == name for part in parts)
                )
                ingress_names = {str(part.name) for host in hosts for part in self.hosts[host]}
                rows = [
                    route
                    for other in sorted(ingress_names)
                    for route in self._admitting_routes.get(other, ())
                ]
            if self.controllers.may_guard_others(self.ingresses[name]):
                yield from self._requests_for_hosts_of(name)

            for listener, row in rows:
                route_conditions = {
                    key: row.options[key] for key in CONDITIONS if key in row.options
                }
                yield Requests(listener, route_conditions, row.position)

        # By default, the import later adds routes that refuse the requests of each `lost` rule.
        self.draft.lost.append(LostRule(source_line, setting, advice, affected_requests))

    def _requests_for_hosts_of(self, name: Name) -> Iterator[Requests]:
        """Yield all requests for the hosts of the rules of an Ingress."""
        rules = self.ingresses[name].at("spec", "rules").elements()
        hosts = dict.fromkeys(rule["host"].text.lower() for rule in rules)
        for listener in self.draft.listeners:
            if listener.protocol == "http":
                for host in hosts:
                    yield Requests(listener, {"host": host} if host else {})

    @cached_property
    def _admitting_routes(self) -> dict[str, list[tuple[ListenerDraft, Row]]]:
        """The routes of the finished draft that let clients in, by the name of their Ingress."""
        routes: dict[str, list[tuple[ListenerDraft, Row]]] = {}
        for listener in self.draft.listeners:
            for row in listener.all_routes:
                if row.options.keys().isdisjoint(("redirect", "refuse")):
                    routes.setdefault(row.title, []).append((listener, row))
        return routes

    # Listeners -------------------------------------------------------------------------------

    def _http_routes(self, host_draft: HostDraft) -> list[RouteDraft]:
        """Return a host's routes for the listener without TLS.

        A redirect to HTTPS skips clients for which a trusted proxy has terminated TLS. So the
        routes for HTTPS follow it, or they would get a shorter path without access rules, or 404.
        """
        secure_routes: dict[tuple[str, int], list[RouteDraft]] = {}
        for route in host_draft.https_routes:
            host = route.options.get("host", "")
            # A redirect without a location stands for all routes of its host.
            for location_id in {id(None), id(route.location)}:
                secure_routes.setdefault((host, location_id), []).append(route)
        needs_certificate = any("certificate" in route.options for route in host_draft.https_routes)

        routes = []
        for route in host_draft.http_routes:
            hidden = secure_routes.get((route.options.get("host", ""), id(route.location)), [])
            # A redirect without a location hides no shorter path, so it matters only if this
            # annotation suggests a proxy in front.
            forces_https = _annotation(self.ingresses[route.owner], "force-ssl-redirect")
            matters = route.location is not None or forces_https.text.lower() == "true"
            if route.options.get("redirect") != TO_HTTPS or route in hidden or not matters:
                routes.append(route)
                continue
            if needs_certificate:  # No client of this listener can show one.
                match = {key: route.options[key] for key in CONDITIONS if key in route.options}
                hidden = [route._replace(options={**match, "refuse": 400})]
            routes += [route._replace(options={**route.options, "scheme": "http"}), *hidden]
        return routes

    def _route_rows(self, hosts: dict[str, list[RouteDraft]]) -> list[Row]:
        """Return all hosts' routes, with a 404 wherever one would fall through to a wider host."""
        routes_by_host: dict[str, list[RouteDraft]] = {}
        alias_owners: dict[str, str] = {}
        for host, routes in hosts.items():
            for route in routes:
                route_host = route.options.get("host", "")
                # A route for another name, such as an alias, is kept only if no Ingress has that
                # name as its host, and no earlier host has routes for it.
                if route_host == host or (
                    route_host not in self.hosts
                    and alias_owners.setdefault(route_host, host) == host
                ):
                    routes_by_host.setdefault(route_host, []).append(route)

        rows = []
        # Exact hosts come first, then wildcards, then the default host "".
        for route_host in sorted(routes_by_host, key=lambda name: (not name, "*" in name)):
            for ingress_name, path, options, _ in routes_by_host[route_host]:
                source_line = self.subject_nodes.get(
                    (ingress_name, f"path {path}"), self.ingresses[ingress_name]
                ).place
                rows.append(Row(source_line, _draft_options(options), str(ingress_name)))
            if (
                route_host
                and routes_by_host.keys() & wider_hosts(route_host)
                and not any(map(_is_catch_all, routes_by_host[route_host]))
            ):
                not_found: Options = {"host": route_host, "refuse": NOT_FOUND}
                if "redirect" in rows[-1].options:
                    # Some requests skip a redirect. Without this empty condition, the 404 might be
                    # left out as a duplicate of it.
                    not_found["unless"] = []
                rows.append(Row(rows[-1].place, not_found, rows[-1].title))
        return rows

    def _add_https(
        self, source_line: SourceLine, hosts: dict[str, list[RouteDraft]], headers: Options
    ) -> None:
        """Add the HTTPS listener, with the routes of `hosts` and the Secrets' certificates."""
        bind = Address("0.0.0.0", HTTPS_PORT)
        title = "port 443 of the Ingress"
        listener = self.draft.add_listener(source_line, "https", bind, title, headers=headers)
        listener.options |= {"first_route_wins": True, "http2": True}
        listener.routes = self._route_rows(hosts)
        for folder, secret_line in self.certificates.items():
            files = str(folder / "tls.crt"), str(folder / "tls.key")
            listener.add_certificate(secret_line, *files, "mount the Secret in this folder")
        if not self.certificates:
            listener.waits_for = "a certificate"  # The listener is then written as a comment.
            listener.options["tls"] = {"cert": "tls/cert.pem", "key": "tls/key.pem"}
            self.notes.add(
                source_line,
                "TLS without a Secret",
                ROUTE_LOST + "set `cert` and `key` of the listener",
            )

    def _add_client_checks(self, drafts: Sequence[HostDraft]) -> None:
        """Set the HTTPS listener's options for client certificates, for each host that has any."""
        hosts: list[Options] = []
        tls: Options = {}
        seen_names: set[str] = set()
        for host_draft in drafts:
            names = {
                route.options.get("host", "") for route in host_draft.https_routes
            } - seen_names
            seen_names |= names
            if "" in names:  # The options of the default host become those of the listener.
                tls |= host_draft.client_check or {}
            elif names:
                hosts.append({"names": sorted(names), **(host_draft.client_check or {})})

        # A host without a CA needs an entry only to be exempt from the listener's own options.
        if hosts := [host for host in hosts if tls or "client_ca" in host]:
            tls["hosts"] = hosts
        if tls:  # The HTTPS listener has just been added, so it is the last one.
            self.draft.listeners[-1].options.setdefault("tls", {}).update(tls)

    def _add_passthrough(self, source_line: SourceLine, port: int) -> None:
        """Add a TCP listener that routes by SNI, for the hosts whose backends terminate TLS."""
        if not self.passthrough_pools:
            return
        if port != HTTPS_PORT:
            advice = f"get their own listener at port {port}, which needs a Service of its own"
            self.notes.add(source_line, "hosts with ssl-passthrough", advice)
        bind = Address("0.0.0.0", port)
        title = "ssl-passthrough of the Ingress"
        listener = self.draft.add_listener(source_line, "tls", bind, title, protocol="tcp")
        listener.options["sni"] = [
            {"names": [host], "pool": pool} for host, pool in self.passthrough_pools.items()
        ]


def _https_redirect_of(part: HostIngress) -> HostIngress:
    """Return an Ingress that only redirects HTTP to HTTPS, for a host that is passed through."""
    redirect = {"path": "/", "backend": {"options": {"redirect": TO_HTTPS}}}
    return HostIngress(
        part.name, {}, {"rules": [{"http": {"paths": [redirect]}}], "tls": []}, {}, {}
    )


def _https_routes(drafts: dict[str, HostDraft]) -> dict[str, list[RouteDraft]]:
    """Return the routes of each host that belongs on the HTTPS listener.

    That includes a host without TLS if a wider host has TLS, which would otherwise get its
    requests without its access rules.
    """
    names_by_host = {
        host: {route.options.get("host", "") for route in draft.https_routes}
        for host, draft in drafts.items()
    }
    tls_names = {name for host in drafts if drafts[host].has_tls for name in names_by_host[host]}
    return {
        host: draft.https_routes
        for host, draft in drafts.items()
        if draft.has_tls or any(wider_hosts(name) & tls_names for name in names_by_host[host])
    }


def _is_catch_all(route: RouteDraft) -> bool:
    """Return whether a route takes every request for its host, and is not a redirect."""
    return route.options.keys().isdisjoint((*FURTHER_CONDITIONS, "path", "redirect"))


def _draft_options(options: Options) -> Options:
    """Return a copy of a route's options in the form that a draft uses, and may change."""
    copy = dict(options)
    for option in copy.keys() & {"from", "not_from"}:
        # Networks become text, and a single address loses its `/32` or `/128`.
        copy[option] = [
            re.sub(r"(\.\d+)/32$|/128$", r"\1", str(network)) for network in copy[option]
        ]
    # A draft keeps the headers to remove as the keys of a dict, and not in a list.
    for action in ("remove_request", "remove_response"):
        if removed := copy.get("headers", {}).get(action):
            copy["headers"] = {**copy["headers"], action: dict.fromkeys(removed, "")}
    return copy
