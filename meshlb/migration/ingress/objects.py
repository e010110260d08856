"""Reads Ingress objects of Kubernetes into a draft, by the translation that nodes use for them.

The result is a static file, so Services become DNS names, and Secrets become mounted files. If an
access rule (a *guard*) cannot be enforced, the routes of its object are *closed*: they get a route
in front that refuses everybody, which the operator can delete after a review.

`_Reader.read` splits each Ingress by host, runs `translate_host` on each host, and adds the routes
to the listeners of the *draft*, the meshlb configuration under construction. The translation calls
back into `_Reader` for pools and Secrets. Its findings become *notes* for the operator: `place` is
the input line, `what` the setting, and `instead` the advice.
"""

import json
import re
from collections.abc import Iterator, Sequence
from functools import cached_property, partial
from pathlib import Path, PurePath
from typing import Final

from meshlb.config.loader import read_users
from meshlb.config.schema.route import CONDITIONS, FURTHER_CONDITIONS
from meshlb.foreign_config import defaults
from meshlb.foreign_config.addresses import backend_address
from meshlb.foreign_config.draft import (
    NOT_FOUND,
    Draft,
    ListenerDraft,
    LostRule,
    Options,
    Requests,
    Row,
    fits,
    label,
    parse_number,
)
from meshlb.foreign_config.notes import NOT_STICKY, ROUTE_LOST, Notes
from meshlb.foreign_config.session_keys import AS_FOR_CACHES, SHARED, ForeignKey
from meshlb.foreign_config.source import SourceLine, UnreadableError
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation import other_controllers
from meshlb.kubernetes.translation.annotations import PREFIXES
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.drafts import HostDraft, RouteDraft
from meshlb.kubernetes.translation.fields import usual_fields
from meshlb.kubernetes.translation.host import translate_host
from meshlb.kubernetes.translation.locations import EXACT, UNSPECIFIED, WILDCARDS
from meshlb.kubernetes.translation.objects import (
    OTHER_TLS,
    SERVICE_UPSTREAM,
    Finding,
    HostIngress,
    RejectedError,
    external_backends,
    may_refuse,
)
from meshlb.kubernetes.translation.snippets import with_condition
from meshlb.migration.ingress import clouds
from meshlb.migration.ingress.yaml_nodes import YamlNode, documents
from meshlb.model import Address

HTTP: Final = 8080
HTTPS: Final = 8443
"""Ports that a container may bind to; its Service has 80 and 443."""

_LOSES_AFFINITY: Final = re.compile(
    r"^(?:affinity|upstream-hash-by|meshlb\.io/shared-key) .*; ignored$|has sticky sessions in "
    r"|^\S*/\S*(?:sticky|persistence|affinity)|stickiness\.enabled=true"
    r"|^\S*/(?:load-balance|balance-algorithm|lb-method) (?:ip_hash|hash|hdr|source|ur[il])"
)
"""Matches the findings that mean lost stickiness, whose notes get the label `NOT_STICKY`."""

_LOSES_PATH: Final = re.compile(r"get 503$|^needs `use-regex`")
"""Matches the advice for a path that the old controller served, and the new file does not."""

SECRETS: Final = PurePath("/etc/meshlb/tls")
"""The folder where Secrets are mounted, each in a subfolder of its name."""

ROUTES_MAX: Final = 100_000
"""The most paths in all Ingress objects together. An import with more of them fails."""

_OF_LISTENERS: Final = ("ssl-passthrough",)
"""The beginnings of the annotations that become options of a listener."""

_is_near = re.compile(r"localhost:|127\.|\[::1\]|unix:|/").match
"""Matches loopback addresses and Unix sockets."""


def read(text: str, start: SourceLine, draft: Draft, *, secrets: PurePath) -> None:
    """Fill `draft` from the Ingress objects in a text, whose first line is `start`.

    Raises:
        UnreadableError: the text is neither YAML nor JSON, or has no Ingress.
    """
    found: dict[str, list[YamlNode]] = {}
    for document in documents(text, start):
        for each in _objects(document):
            found.setdefault(each["kind"].text.lower(), []).append(each)
    if "ingress" not in found:
        raise UnreadableError(
            f"{start.file}: expected an object of the kind Ingress, and found none"
        )
    services = {_name(each): each for each in found.get("service", ())}
    _Reader(draft, services, secrets).read(found["ingress"])
    _note_classes(found["ingress"], draft.notes)
    draft.defaults |= defaults.OF_INGRESS_NGINX
    for kind, objects in found.items():
        for each in objects:
            _note_other(kind, each, draft)


def _note_other(kind: str, other: YamlNode, draft: Draft) -> None:
    """Add notes on an object that is not an Ingress, if a controller has read it."""
    name = _name(other).name
    notes = draft.notes
    if kind == "configmap" and "nginx" in name:
        for key, value in other["data"].items():
            why = other_controllers.why_open(key, value.text)
            if why and (may_refuse(value.text) or not key.endswith(("snippet", "snippets"))):
                draft.lost.append(LostRule(value.place, key, why, lambda: draft.listeners))
            else:
                notes.add(value.place, key, "the import does not read the controller's ConfigMap")
    elif re.search("gateway|middleware|httpproxy|route|virtualserv", kind):
        instead = "is not an Ingress; left out"
        if kind.endswith(("route", "routetcp", "routeudp", "proxy", "server", "service")):
            instead = ROUTE_LOST + instead
        notes.add(other.place, f"{other['kind'].text} {name}", instead)


def _label_of(finding: Finding, value: YamlNode) -> str:
    if finding.subject.startswith("path ") and _LOSES_PATH.search(finding.advice):
        return ROUTE_LOST
    is_lost = _LOSES_AFFINITY.search(f"{finding.subject} {value.text} {finding.advice}")
    return NOT_STICKY if is_lost else ""


def _note_classes(ingresses: Sequence[YamlNode], notes: Notes) -> None:
    classes: dict[str, SourceLine] = {}
    for name in filter(None, map(_class_of, ingresses)):
        classes.setdefault(name.text, name.place)
    if len(classes) > 1:
        (place, *_), names = classes.values(), " and ".join(classes)
        instead = "they share the same listeners now: import each class on its own to part them"
        notes.add(place, f"the classes {names}", instead, exposes=True)


def _objects(document: YamlNode) -> Iterator[YamlNode]:
    """Yield the objects in a document: the document itself, or the items of a `List`."""
    if document["kind"].text.lower().endswith("list"):
        yield from document["items"].each()
    elif document["kind"]:
        yield document
    else:
        yield from document.each()


def _name(each: YamlNode) -> Name:
    metadata = each["metadata"]
    return Name(metadata["namespace"].text or "default", metadata["name"].text)


def _class_of(ingress: YamlNode) -> YamlNode:
    by_annotation = ingress.at("metadata", "annotations", "kubernetes.io/ingress.class")
    return ingress.at("spec", "ingressClassName") or by_annotation


def _annotation(ingress: YamlNode, name: str) -> YamlNode:
    annotations = ingress.at("metadata", "annotations")
    return annotations[PREFIXES[0] + name] or annotations[PREFIXES[1] + name]


def _service_of(backend: YamlNode) -> tuple[str, str]:
    """Return the name and the port of a Service, in the current notation or the earlier one."""
    name = backend.at("service", "name")
    port = backend.at("service", "port")
    number = port["number"] or port["name"] or backend["servicePort"]
    return (name or backend["serviceName"]).text, number.text


class _Reader:
    """Reads all objects of a file; implements `Surroundings`."""

    is_in_cluster = True
    is_reviewed = allows_snippets = True

    def __init__(self, draft: Draft, services: dict[Name, YamlNode], secrets: PurePath) -> None:
        self.draft = draft
        self.notes = draft.notes
        self.services = services
        self.secrets = secrets
        self.objects: dict[Name, YamlNode] = {}
        self.places: dict[tuple[Name, str], YamlNode] = {}
        """Maps (Ingress, `Finding.subject`) to the YAML node whose line a note should name."""
        self.hosts: dict[str, list[HostIngress]] = {}
        self.mounted: dict[str, str] = {}
        """The namespace of the first Secret of each name."""
        self.pools: dict[str, str] = {}
        """The names of the pools, by all of their options."""
        self.certificates: dict[PurePath, SourceLine] = {}
        self.passed: dict[str, str] = {}
        """The pools of the hosts whose backends terminate TLS."""
        self.count = 0

    def read(self, ingresses: Sequence[YamlNode]) -> None:
        for ingress in ingresses:
            self._read_object(ingress)
        config = ControllerConfig({"proxy-request-buffering": "on"})
        place = ingresses[0].place
        drafts = {
            host: translate_host(host, self.hosts[host], self, config, {})
            # Exact hosts come first, then wildcards, then the default host "".
            for host in sorted(self.hosts, key=lambda host: (not host, "*" in host))
        }
        for host, made in drafts.items():
            self._note(host, made)
        options: Options = {"first_route_wins": True}
        plain = self.draft.add_listener(
            place, "http", Address("0.0.0.0", HTTP), "port 80 of the Ingress", **options
        )
        plain.options["headers"] = usual_fields(config, has_tls=False)
        plain.routes = self._rows({host: made.plain for host, made in drafts.items()})
        secure = {host: made.secure for host, made in drafts.items() if made.has_tls}
        if secure:
            self._add_https(place, secure, usual_fields(config, has_tls=True))
            self._add_client_checks([drafts[host] for host in secure])
        for listener in self.draft.listeners:
            if any(row.options.get("trace") for row in listener.routes):
                listener.options["tracing"] = {"by_default": False}
        self._add_passthrough(place, HTTPS + bool(secure))

    # Objects ---------------------------------------------------------------------------------

    def _read_object(self, ingress: YamlNode) -> None:
        name = _name(ingress)
        spec = ingress["spec"]
        while name in self.objects:
            name = Name(name.namespace, f"{name.name}+")
        self.objects[name] = ingress
        if re.search(r"internal|private", (kind := _class_of(ingress)).text):
            self._close(name, kind.place, f"the class {kind.text}", other_controllers.INTERNAL)
        annotations = self._annotations(name, ingress)
        default = spec["defaultBackend"] or spec["backend"]
        shared: Options = {"defaultBackend": self._backend(name, default)} if default else {}
        self.places[name, "defaultBackend"] = default
        rules: dict[str, list[Options]] = {"": []} if default else {}
        for rule in spec["rules"].each():
            paths = [self._path(name, each) for each in rule.at("http", "paths").each()]
            own = rules.setdefault(rule["host"].text.lower(), [])
            own.append({"http": {"paths": list(filter(None, paths))}})
        passes = _annotation(ingress, "ssl-passthrough").text.lower() == "true"
        secure = set() if passes else self._read_tls(name, spec)
        for host, own in rules.items():
            has_tls = not secure.isdisjoint(("", host, f"*.{host.partition('.')[2]}"))
            own_spec = {**shared, "rules": own, "tls": [{}] * has_tls}
            own_spec[OTHER_TLS] = bool(secure) and not has_tls
            part = HostIngress(name, annotations, own_spec, {}, {})
            self.hosts.setdefault(host, []).append(self._passing(host, part) if passes else part)

    def _annotations(self, name: Name, ingress: YamlNode) -> dict[str, str]:
        """Return the annotations that are left to the translation."""
        annotations = {}
        for key, value in ingress.at("metadata", "annotations").items():
            subject = key.partition("/")[2] if key.startswith(PREFIXES) else key
            self.places[name, subject] = value
            if "cert-manager.io/" in key and "issuer" in key:
                instead = (
                    "HTTP-01 needs an Ingress controller: use DNS-01, and run `meshlb reload` "
                    "after each renewal"
                )
                self.notes.add(value.place, key, instead)
            elif not subject.startswith((*_OF_LISTENERS, clouds.ACTIONS)):
                annotations[key] = value.text
        return annotations

    def _path(self, name: Name, path: YamlNode) -> Options | None:
        """Return a path as the API server would send it; None if it is left out."""
        self.count += 1
        if self.count > ROUTES_MAX:
            raise UnreadableError(
                f"{path.place}: expected at most {ROUTES_MAX:,} paths in all Ingress objects; "
                "import them in parts"
            )
        ingress = self.objects[name]
        text = path["path"].text or "/"
        self.places[name, f"path {text}"] = path["path"]
        cloud = clouds.cloud_of(_class_of(ingress).text, ingress.at("metadata", "annotations"))
        kind = path["pathType"].text or UNSPECIFIED
        if cloud and "*" in text and kind != EXACT:
            kind = WILDCARDS
        elif clouds.is_exact(path, cloud):
            kind = EXACT
        backend = self._backend(name, path["backend"])
        return None if backend is None else {"path": text, "pathType": kind, "backend": backend}

    def _backend(self, name: Name, backend: YamlNode) -> Options | None:
        service, port = _service_of(backend)
        self.places.setdefault((name, f"service {service}"), backend)
        if port != "use-annotation":
            return {"service": {"name": service, "port": {"name": port}}}
        annotations = self.objects[name].at("metadata", "annotations")
        options = clouds.action_of(annotations, service, self.notes)
        return None if options is None else {"options": options}

    def _read_tls(self, name: Name, spec: YamlNode) -> set[str]:
        """Collect the Secrets with certificates, and return the hosts with TLS; "" is any host."""
        hosts: set[str] = set()
        for each in spec["tls"].each():
            hosts.update([host.text.lower() for host in each["hosts"].each()] or [""])
            if secret := each["secretName"]:
                folder = self._mounted(name.namespace, secret.text)
                self.certificates.setdefault(folder, secret.place)
        return hosts

    def _passing(self, host: str, part: HostIngress) -> HostIngress:
        """Record `host` for TLS passthrough, and return an Ingress that redirects HTTP to HTTPS."""
        backends = (p["backend"] for rule in part.spec["rules"] for p in rule["http"]["paths"])
        if service := next((each.get("service") for each in backends), None):
            try:
                pool = self.service_pool(part, service["name"], service["port"]["name"], {})
                self.passed.setdefault(host, pool)
            except RejectedError as error:
                self._add_note(part.name, error.finding, is_rejected=True)
        redirect = {"path": "/", "backend": {"options": {"redirect": "https://{host}"}}}
        rules = [{"http": {"paths": [redirect]}}] * bool(host)
        return HostIngress(part.name, {}, {"rules": rules, "tls": []}, {}, {})

    # Surroundings ----------------------------------------------------------------------------

    def _mounted(self, namespace: str, secret: str) -> PurePath:
        """Return the folder of a Secret, whose name may begin with another namespace."""
        there, _, name = secret.rpartition("/")
        namespace = there or namespace
        is_first = self.mounted.setdefault(name, namespace) == namespace
        return self.secrets / label(name if is_first else f"{name}-{namespace}")

    def users_file(self, ingress: HostIngress, secret: str, *, is_map: bool) -> Path:
        if is_map:
            raise ValueError("expected the users in the key `auth`, as htpasswd writes them")
        path = Path(self._mounted(ingress.name.namespace, secret) / "auth")
        try:
            read_users(path)
        except ValueError as error:
            raise ValueError(f"{error}. Mount the Secret there, and import again") from None
        return path

    def authority_files(self, ingress: HostIngress, secret: str) -> Options:
        folder = Path(self._mounted(ingress.name.namespace, secret))
        revoked = {"client_crl": str(folder / "ca.crl")} if (folder / "ca.crl").exists() else {}
        return {"client_ca": str(folder / "ca.crt"), **revoked}

    def service_pool(self, ingress: HostIngress, service: str, port: str, pool: Options) -> str:
        name = Name(ingress.name.namespace, service)
        place = self._place(ingress.name, service)
        known = self.services.get(name, YamlNode(place))
        is_headless = known.at("spec", "clusterIP").text == "None"
        is_external = known.at("spec", "type").text == "ExternalName"
        number = parse_number(port)
        for each in known.at("spec", "ports").each():
            if port in (each["name"].text, each["port"].text):
                # These Services do not resolve to an address that forwards to the target port.
                target = each["targetPort"].text if is_headless or is_external else ""
                number = parse_number(target or each["port"].text)
        host = f"{service}.{name.namespace}.svc.cluster.local"
        host = known.at("spec", "externalName").text if is_external else host
        # The name in DNS leads to the address of the Service in any case.
        options = {option: each for option, each in pool.items() if option != SERVICE_UPSTREAM}
        if number and number < 1 << 16 and (backends := external_backends(host, number)):
            return self.listed_pool(ingress, {**options, "backend": backends})
        source = f"dns:{host}:{number}" if number else f"srv:_{port}._tcp.{host}"
        if not fits("pool.*.discover", source):
            raise RejectedError(f"service {service}", "expected a valid name and port")
        for key, value in known.at("metadata", "annotations").items():
            if found := other_controllers.finding_of(key, value.text):
                instead = _label_of(found, value) + found.advice
                note = (
                    partial(self._close, ingress.name) if found.is_access_rule else self.notes.add
                )
                note(value.place, found.quoted, instead)
        if pool.keys() & {"sticky", "hash_by"} and not is_headless:
            instead = (
                "sticky sessions need the addresses of the pods: use a headless Service here "
                "(`clusterIP: None`), with the port of the pods"
            )
            self.notes.add(place, f"service {service}", NOT_STICKY + instead)
        if "hash_by" in pool:
            self.notes.add(place, f"service {service}", AS_FOR_CACHES)
        for rule in pool.get("sticky", ())[:1]:
            if "shared" not in rule and ForeignKey(rule["by"], rule.get("name", "")).is_shared:
                options["sticky"] = [{**rule, "shared": True}]
                self.notes.add(place, f"the key of service {service}", SHARED)
        title = f"service {name}"
        is_first = service not in self.draft.pools or self.draft.pools[service].title == title
        wanted = service if is_first else f"{service}-{name.namespace}"
        return self._pool(place, wanted, title, {**options, "discover": source})

    def is_replaced(self, ingress: HostIngress, service: str, port: str, pool: Options) -> bool:
        return False

    def listed_pool(self, ingress: HostIngress, pool: Options) -> str:
        addresses = [each["address"] for each in pool["backend"]]
        if any(map(_is_near, addresses)):
            raise RejectedError(addresses[0], "is on the machine of the old controller")
        address = backend_address(addresses[0])
        place = self.objects[ingress.name].place
        assert address is not None
        return self._pool(place, f"{address.host}-{address.port}", addresses[0], pool)

    def _pool(self, place: SourceLine, name: str, title: str, options: Options) -> str:
        """Return the name of the pool with these options, which is added if it is new."""
        if (key := repr(options)) not in self.pools:
            pool = self.draft.add_pool(place, name, title)
            pool.options = dict(options)
            pool.backends = [Row(place, each) for each in pool.options.pop("backend", ())]
            self.pools[key] = pool.name
        return self.pools[key]

    # Notes -----------------------------------------------------------------------------------

    def _place(self, name: Name, service: str) -> SourceLine:
        return self.places[name, f"service {service}"].place

    def _note(self, host: str, made: HostDraft) -> None:
        for name, findings in made.findings.items():
            for each in findings:
                self._add_note(name, each)
            forces = _annotation(self.objects[name], "force-ssl-redirect")
            if forces.text.lower() == "true" and not made.has_tls:
                instead = "set `trusted_proxies` to the TLS-terminating proxy, or redirects loop"
                self.notes.add(forces.place, f"force-ssl-redirect of {host}", instead)
        for name, each in made.rejected.items():
            closed = f"{each.advice}; so everybody gets 503" if name in made.findings else ""
            self._add_note(name, each._replace(advice=closed or each.advice), is_rejected=True)

    def _add_note(self, name: Name, finding: Finding, *, is_rejected: bool = False) -> None:
        node = self.places.get((name, finding.subject), self.objects[name])
        place = node.place
        what = finding.quoted
        instead = finding.advice
        if finding.line:
            places = [each for each, _ in node.lines()]
            place = places[min(finding.line, len(places)) - 1]
            what, _, instead = instead.partition(": ")
        if finding.is_access_rule:
            self._close(name, place, what, instead, finding)
        elif is_rejected:
            self.notes.add(place, what, ROUTE_LOST + instead)
        else:
            self.notes.add(place, what, _label_of(finding, node) + instead)

    def _close(
        self, name: Name, place: SourceLine, what: str, instead: str, guard: Finding | None = None
    ) -> None:
        """Close the routes of an object, or all routes of its hosts if the rule covers them."""

        def places() -> Iterator[Requests]:
            if _annotation(self.objects[name], "ssl-passthrough").text.lower() == "true":
                yield from (Requests(e, {}) for e in self.draft.listeners if e.protocol == "tcp")
            rows = self._open_rows.get(str(name), [])
            is_canary = _annotation(self.objects[name], "canary").text.lower() == "true"
            # A canary has no routes of its own, and ingress-nginx ignores its guards.
            if "server-snippet" in guard.subject if guard else is_canary:
                hosts = (h for h, parts in self.hosts.items() if any(p.name == name for p in parts))
                names = {str(part.name) for host in hosts for part in self.hosts[host]}
                rows = [each for other in sorted(names) for each in self._open_rows.get(other, ())]
            for listener, row in rows:
                own = {key: row.options[key] for key in CONDITIONS if key in row.options}
                for table in json.loads(guard.where) if guard else [{}]:
                    conditions = with_condition(own, table) if table else own
                    yield Requests(listener, conditions, row.position)

        self.draft.lost.append(LostRule(place, what, instead, places))

    @cached_property
    def _open_rows(self) -> dict[str, list[tuple[ListenerDraft, Row]]]:
        """The routes of the finished draft that let clients in, by the name of their object."""
        found: dict[str, list[tuple[ListenerDraft, Row]]] = {}
        for listener in self.draft.listeners:
            for row in listener.all_routes:
                if row.options.keys().isdisjoint(("redirect", "refuse")):
                    found.setdefault(row.title, []).append((listener, row))
        return found

    # Listeners -------------------------------------------------------------------------------

    def _rows(self, hosts: dict[str, list[RouteDraft]]) -> list[Row]:
        """Return all hosts' routes, with a 404 wherever one would fall through to a wider host."""
        by_name: dict[str, list[RouteDraft]] = {}
        owners: dict[str, str] = {}
        for host, routes in hosts.items():
            for each in routes:
                name = each.options.get("host", "")
                # A route for another name is kept only if no Ingress has that name as its host, and
                # no earlier host has routes for it.
                if name == host or (
                    name not in self.hosts and owners.setdefault(name, host) == host
                ):
                    by_name.setdefault(name, []).append(each)
        rows = []
        for name in sorted(by_name, key=lambda name: (not name, "*" in name)):
            for owner, path, options, _ in by_name[name]:
                place = self.places.get((owner, f"path {path}"), self.objects[owner]).place
                rows.append(Row(place, _as_text(options), str(owner)))
            broader = {"", f"*.{name.partition('.')[2]}"} - {name}
            if name and by_name.keys() & broader and not any(map(_takes_all, by_name[name])):
                rows.append(
                    Row(rows[-1].place, {"host": name, "refuse": NOT_FOUND}, rows[-1].title)
                )
        return rows

    def _add_https(
        self, place: SourceLine, hosts: dict[str, list[RouteDraft]], headers: Options
    ) -> None:
        bind = Address("0.0.0.0", HTTPS)
        title = "port 443 of the Ingress"
        listener = self.draft.add_listener(place, "https", bind, title, headers=headers)
        listener.options |= {"first_route_wins": True, "http2": True}
        listener.routes = self._rows(hosts)
        for folder, there in self.certificates.items():
            files = str(folder / "tls.crt"), str(folder / "tls.key")
            listener.add_certificate(there, *files, "mount the Secret in this folder")
        if not self.certificates:
            listener.waits_for = "a certificate"
            listener.options["tls"] = {"cert": "tls/cert.pem", "key": "tls/key.pem"}
            self.notes.add(
                place, "TLS without a Secret", ROUTE_LOST + "set `cert` and `key` of the listener"
            )

    def _add_client_checks(self, drafts: Sequence[HostDraft]) -> None:
        """Give each host of the listener with TLS the CAs that its objects name."""
        hosts: list[Options] = []
        tls: Options = {}
        taken: set[str] = set()
        for made in drafts:
            names = {each.options.get("host", "") for each in made.secure} - taken
            taken |= names
            if "" in names:
                tls |= made.client_check or {}
            elif names:
                hosts.append({"names": sorted(names), **(made.client_check or {})})
        if hosts := [each for each in hosts if tls or "client_ca" in each]:
            tls["hosts"] = hosts
        if tls:
            self.draft.listeners[-1].options.setdefault("tls", {}).update(tls)

    def _add_passthrough(self, place: SourceLine, port: int) -> None:
        """Add a listener for all hosts whose backends terminate TLS."""
        if not self.passed:
            return
        if port != HTTPS:
            instead = f"get their own listener at port {port}, which needs a Service of its own"
            self.notes.add(place, "hosts with ssl-passthrough", instead)
        bind = Address("0.0.0.0", port)
        title = "ssl-passthrough of the Ingress"
        listener = self.draft.add_listener(place, "tls", bind, title, protocol="tcp")
        listener.options["sni"] = [
            {"names": [host], "pool": pool} for host, pool in self.passed.items() if host
        ]
        if "" in self.passed:
            listener.options["pool"] = self.passed[""]


def _takes_all(route: RouteDraft) -> bool:
    return route.options.keys().isdisjoint((*FURTHER_CONDITIONS, "path", "redirect"))


def _as_text(options: Options) -> Options:
    """Return a copy of a route's options that a draft may change, with networks as text."""
    copy = dict(options)
    for option in copy.keys() & {"from", "not_from"}:
        copy[option] = [re.sub(r"(\.\d+)/32$|/128$", r"\1", str(each)) for each in copy[option]]
    if removed := copy.get("headers", {}).get("remove_request"):  # Drafts have them as a table.
        copy["headers"] = {**copy["headers"], "remove_request": dict.fromkeys(removed, "")}
    return copy
