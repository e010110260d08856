"""Joins the objects of one host into routes, in the order in which nginx tries its locations.

Owns what objects do to each other: the oldest one gets a path, the aliases and the host's other
requests, and a rejected one closes its paths. If these were left out, a broader path could lead to
the same application without its login.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import field
from functools import cached_property
from typing import Any, Final, NamedTuple

from meshlb.config.schema import RouteSettings
from meshlb.config.schema.table import shortened
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation import locations, snippets
from meshlb.kubernetes.translation.annotations import Annotations
from meshlb.kubernetes.translation.canaries import Canary, canary_of
from meshlb.kubernetes.translation.config_map import CHALLENGES, ControllerConfig
from meshlb.kubernetes.translation.locations import EXACT, PREFIX, UNSPECIFIED, IngressPath
from meshlb.kubernetes.translation.logins import LoginService, login_service, password_login
from meshlb.kubernetes.translation.objects import (
    OTHER_TLS,
    Finding,
    HostIngress,
    Options,
    RejectedError,
    Surroundings,
    fault_of,
    may_refuse,
)
from meshlb.kubernetes.translation.policy import Policy, blocked_networks, policy_of, redirect_to
from meshlb.kubernetes.translation.pools import pool_of
from meshlb.records import dataclass

PATHS_MAX: Final = 1_000
"""The most paths of one namespace at one host. Objects beyond it are rejected, newest first."""

ALIASED_PATHS_MAX: Final = 5_000
"""The same, counted again for each alias. Aliases beyond it are ignored."""

EXPRESSIONS_MAX: Final = 200
"""The most paths of one namespace at one host that it asks to be regular expressions."""

NETWORK_USES_MAX: Final = 100_000
"""The most networks and values for CORS of one object at one host, counted again for each path."""

_CLOSED: Final = {"refuse": 503}
_GUARDS: Final = (
    *("auth-type", "auth-url"),
    *("allowlist-source-range", "whitelist-source-range", "denylist-source-range"),
)
_NOT_A_SERVICE: Final = "expected a Service; its paths get 503"


class RouteDraft(NamedTuple):
    """The options of a route, and the object and the path that it comes from."""

    owner: Name
    path: str
    options: Options


@dataclass(slots=True)
class HostDraft:
    """The translation of one host, before the schema has read it.

    Attributes:
        plain: the routes for clients without TLS, in order; they include those of aliases.
        secure: the routes for clients with TLS.
        has_tls: an object asks for TLS.
        passthrough: the pool to which TLS is passed through; empty: it ends at the nodes.
        rejected: why objects are not served.
        findings: what is not served of each object.
    """

    plain: list[RouteDraft] = field(default_factory=list)
    secure: list[RouteDraft] = field(default_factory=list)
    has_tls: bool = False
    passthrough: str = ""
    rejected: dict[Name, Finding] = field(default_factory=dict)
    findings: dict[Name, list[Finding]] = field(default_factory=dict)


class _Object:
    """An Ingress while it is translated.

    Attributes:
        snippets: the routes of its snippets, by annotation.
        is_unplaced: it is rejected, and not all of its paths can be closed one by one.
    """

    def __init__(self, ingress: HostIngress, asked: Annotations, rejected: Finding | None) -> None:
        self.ingress, self.name, self.asked, self.rejected = ingress, ingress.name, asked, rejected
        self.paths = list(locations.paths_in(ingress.spec))
        self.policy = Policy()
        self.service: LoginService | None = None
        self.snippets: dict[str, list[Options]] = {}
        self.is_unplaced = False
        self._uses_regex = asked.flag("use-regex")

    def rewrites(self, text: str) -> bool:
        return self.asked.text("rewrite-target") not in ("", text)

    def wants_expression(self, text: str) -> bool:
        return self._uses_regex or self.rewrites(text)

    @cached_property
    def pool(self) -> Options:
        """The options of its pools."""
        return pool_of(self.asked)

    @cached_property
    def guards(self) -> bool:
        """Whether ingress-nginx refuses some clients at its paths."""
        return bool(
            any(map(self.asked.text, _GUARDS))
            or may_refuse(self.asked.text("configuration-snippet"))
            or self.asked.unenforced
            or self.service
        )

    @cached_property
    def guards_host(self) -> bool:
        """Whether ingress-nginx applies a restriction of this object to the whole host."""
        text = self.asked.text
        return bool(text("auth-tls-secret") or may_refuse(text("server-snippet")))


@dataclass(slots=True)
class _Location:
    """A path, the options that match it, and those that say who answers.

    Attributes:
        canary: what a canary of its Service asks for, and that canary's pool.
    """

    owner: _Object
    path: IngressPath
    match: Options
    target: Options = field(default_factory=dict)
    canary: tuple[Canary, str] | None = None

    @property
    def service(self) -> object:
        """The namespace, name and port of its Service."""
        return self.owner.name.namespace, _service_of(self.path)


def translate_host(
    host: str,
    objects: Sequence[HostIngress],
    surroundings: Surroundings,
    config: ControllerConfig,
    rejected: Mapping[Name, Finding],
) -> HostDraft:
    """Return the routes of a host, which is empty for any host.

    Args:
        objects: the oldest one first.
        rejected: the objects that are already known to be faulty.
    """
    return _Host(host, surroundings, config).translate(objects, rejected)


class _Host:
    def __init__(self, host: str, surroundings: Surroundings, config: ControllerConfig) -> None:
        self.host, self.surroundings, self.config = host, surroundings, config
        self.draft = HostDraft()
        self.objects: list[_Object] = []
        self.canaries: list[_Object] = []
        self.passed_to: _Object | None = None
        self.has_expressions = False
        self.aliases: list[str] = []
        self.aliased_by: _Object | None = None
        self.locations: list[_Location] = []

    def translate(
        self, objects: Sequence[HostIngress], rejected: Mapping[Name, Finding]
    ) -> HostDraft:
        for ingress in objects:
            self._read(ingress, rejected.get(ingress.name))
        if not self.objects:
            self._add_canaries()
            return self.draft
        self._read_tls()
        self._read_aliases()
        self._limit_sizes()
        self.has_expressions = any(
            each.wants_expression(path.text) for each in self.objects for path in each.paths
        )
        self._add_locations()
        self._find_login_services()
        self._add_passthrough()
        self._add_canaries()
        # Combining a snippet with its path may reject an object, whose routes then change.
        while not self._add_routes():
            pass
        for each in self.objects:
            self.draft.findings[each.name] = each.asked.findings
            if each.rejected is not None:
                self.draft.rejected[each.name] = each.rejected
        return self.draft

    # Objects ---------------------------------------------------------------------------------

    def _read(self, ingress: HostIngress, rejected: Finding | None) -> None:
        asked = Annotations(ingress.annotations, self.config.values)
        if asked.flag("canary"):
            if ingress.fault:
                self.draft.rejected[ingress.name] = Finding("the object", ingress.fault)
            else:
                self.canaries.append(_Object(ingress, asked, None))
            return
        each = _Object(ingress, asked, rejected)
        self.objects.append(each)
        try:
            self._read_annotations(each)
        except RejectedError as error:
            each.rejected = each.rejected or error.finding
        if not self.surroundings.is_reviewed and (guard := asked.unenforced):
            each.rejected = each.rejected or guard._replace(
                subject=f"meshlb cannot enforce {guard.subject}"
            )

    def _read_annotations(self, each: _Object) -> None:
        ingress, asked, surroundings = each.ingress, each.asked, self.surroundings
        if ingress.fault:
            raise RejectedError("the object", ingress.fault)
        if self.config.fault:
            raise RejectedError("the controller's ConfigMap", self.config.fault)
        blocked_networks(self.config)
        each.policy = policy_of(asked)
        if "limit" in each.policy.options:
            each.policy.options["limit"]["group"] = shortened(
                re.sub(r"[^\w.-]", "-", "_".join(each.name), flags=re.ASCII)
            )
        each.service = login_service(self.host, asked, self.config)
        each.policy.login = password_login(ingress, asked, surroundings)
        if each.service and each.policy.login:
            advice = "a route can ask for only one login, and there is a login service too"
            asked.note("auth-type", advice, is_guard=True)
            each.policy.login = {}
        for name in filter(asked.has, snippets.ANNOTATIONS):
            if not surroundings.allows_snippets:
                raise RejectedError(name, "remove it, or set `kubernetes.allow_snippets`")
            each.snippets[name] = snippets.routes_of(name, ingress, asked, surroundings)

    def _read_tls(self) -> None:
        """Find out whether the host has TLS.

        ingress-nginx also redirects a host for which `tls` has nothing, to its default certificate.
        The conformance tests of Kubernetes expect plain HTTP there.
        """
        self.draft.has_tls = any(each.ingress.spec["tls"] for each in self.objects)
        for each in self.objects if self.host and not self.draft.has_tls else ():
            policy = each.policy
            if each.ingress.spec.get(OTHER_TLS) and policy.wants_https and not policy.forces_https:
                advice = "is not in `tls`, so its clients are not redirected to HTTPS"
                each.asked.add(Finding(f"host {self.host}", advice))

    def _first_with(self, name: str) -> _Object | None:
        """Return the oldest object with an annotation for the whole host; others get a note."""
        having = [each for each in self.objects if each.asked.has(name)]
        for each in having[1:]:
            if each.asked.text(name) != having[0].asked.text(name):
                each.asked.add(Finding(name, f"that of {having[0].name} applies to the host"))
        return having[0] if having else None

    def _read_aliases(self) -> None:
        if (owner := self._first_with("server-alias")) is None:
            return
        names = dict.fromkeys(owner.asked.text("server-alias").lower().replace(",", " ").split())
        older = self.objects[: self.objects.index(owner) + 1]
        most = ALIASED_PATHS_MAX // max(1, sum(len(each.paths) for each in older)) - 1
        if len(names) > most:
            owner.asked.add(Finding("server-alias", f"expected at most {max(most, 0)}; ignored"))
            return
        self.aliased_by = owner
        for name in names:
            if "*" in name.removeprefix("*.") or fault_of(RouteSettings, "host", name):
                advice = "expected a host name, or `*.` and a name; ignored"
                owner.asked.add(Finding("server-alias", advice, name))
            elif name != self.host:
                self.aliases.append(name)

    def _limit_sizes(self) -> None:
        counts: dict[str, tuple[int, int]] = {}
        most = PATHS_MAX
        for each in self.objects if not self.surroundings.is_reviewed else ():
            if each is self.aliased_by:  # Its aliases take nothing from older objects.
                most = min(most, ALIASED_PATHS_MAX // (1 + len(self.aliases)))
            paths, expressions = counts.get(each.name.namespace, (0, 0))
            paths += len(each.paths) or 1
            expressions += sum(each.wants_expression(path.text) for path in each.paths)
            lists = each.policy.lists
            if paths > most or expressions > EXPRESSIONS_MAX:
                advice = (
                    f"expected at most {most:,} of one namespace at a host, and among them "
                    f"{EXPRESSIONS_MAX} regular expressions"
                )
                each.rejected, each.paths, each.is_unplaced = Finding("paths", advice), [], True
                continue
            counts[each.name.namespace] = paths, expressions
            if sum(map(len, lists)) * len(each.paths) > NETWORK_USES_MAX:
                advice = f"expected at most {NETWORK_USES_MAX:,}, counted for each path"
                each.rejected = Finding("networks and values for CORS", advice)

    def _close_neighbours(self) -> None:
        """Reject the objects through which clients could get around a rejected guard.

        Older objects of other namespaces stay: they do not lead to that namespace's Services.
        """
        namespaces: dict[str, _Object] = {}
        for each in self.objects:
            if each.rejected and (each.guards_host or (each.is_unplaced and each.guards)):
                namespaces.setdefault(each.name.namespace, each)
        whole_host = None
        for each in self.objects if namespaces else ():
            if each.rejected is not None:
                whole_host = whole_host or (each if each.guards_host else None)
            elif guard := whole_host or namespaces.get(each.name.namespace):
                subject = f"{guard.name} restricts access to all of {self.host or 'any host'}"
                each.rejected = Finding(subject, "it is rejected, so this object is closed too")

    # Locations -------------------------------------------------------------------------------

    def _add_locations(self) -> None:
        taken: dict[tuple[object, ...], _Location] = {}
        for each in self.objects:
            for location in self._locations_of(each):
                known = taken.setdefault(tuple(location.match.items()), location)
                is_same = known.owner is each and known.target == location.target
                if known is not location and not is_same:
                    advice = f"{known.owner.name} already has this path; left out"
                    each.asked.add(Finding(f"path {location.path.text}", advice))
        if () not in taken and (default := self._default_location()):
            taken[()] = default
        self.locations = sorted(taken.values(), key=self._order_of, reverse=True)
        if not self.has_expressions:
            self._settle_wildcards()
            self._widen_guards()

    def _order_of(self, location: _Location) -> tuple[bool, int, str]:
        text = location.path.text
        return locations.order_of(text, location.match, has_expressions=self.has_expressions)

    def _locations_of(self, each: _Object) -> Iterator[_Location]:
        exact = {path.text for path in each.paths if path.kind == EXACT}
        pools: dict[tuple[str, str], str] = {}
        for path in each.paths:
            try:
                if self.has_expressions and path.kind != locations.WILDCARDS:
                    is_meant = each.wants_expression(path.text)
                    if not is_meant and path.kind != EXACT and path.text in exact:
                        path = path._replace(text=f"{path.text.rstrip('/')}/")
                    match = locations.regex_match(path, is_meant=is_meant)
                else:
                    match = locations.plain_match(path)
            except RejectedError as error:
                each.rejected = each.rejected or error.finding
                beginning = locations.plain_beginning(path.text)
                each.is_unplaced |= beginning == "/"
                if beginning != "/":
                    yield _Location(each, path, {"path": f"{beginning}**"})
            else:
                target = self._target(each, path, match, pools)
                yield _Location(each, path, match, target)
                is_prefix = path.kind != EXACT and not each.wants_expression(path.text)
                if "path_regex" in match and is_prefix and each.guards and path.text[-1] != "/":
                    # ingress-nginx writes a prefix with a slash too. Tried by that length, the
                    # guard of `/api` is not hidden by `/(.*)`.
                    below = path._replace(text=f"{path.text}/")
                    yield _Location(each, below, {"path_regex": f"{match['path_regex']}/"}, target)

    def _default_location(self) -> _Location | None:
        """Return the location for all other paths, which the oldest object of the host defines."""
        having = [each for each in self.objects if "defaultBackend" in each.ingress.spec]
        first = self.objects[0]
        if not self.host and having:
            first = min(having, key=lambda each: bool(each.ingress.spec["rules"]))
        for each in having:
            if each is not first:
                advice = f"{first.name} is older, and gets the other paths of the host; left out"
                each.asked.add(Finding("defaultBackend", advice))
        has_rules = bool(first.ingress.spec["rules"])
        if first not in having and not (self.host and first.policy.redirect):
            return None
        path = IngressPath("/", PREFIX, first.ingress.spec.get("defaultBackend", {}))
        if not has_rules:
            first.policy.redirect = {}
        return _Location(first, path, {}, self._target(first, path, {}, {}, rewrites=has_rules))

    def _target(
        self,
        each: _Object,
        path: IngressPath,
        match: Options,
        pools: dict[tuple[str, str], str],
        *,
        rewrites: bool = True,
    ) -> Options:
        """Return the options that say who answers at a path; `pools` has the object's own."""
        if each.rejected is not None or each.policy.redirect:
            return {}
        if "options" in path.backend and self.surroundings.is_reviewed:
            return dict(path.backend["options"])
        if (key := _service_of(path)) is None:
            each.asked.add(Finding(f"path {path.text}", _NOT_A_SERVICE))
            return _CLOSED
        try:
            target = {}
            if rewrites and each.rewrites(path.text):
                target = locations.rewriting(each.asked.text("rewrite-target"), match)
            if "redirect" not in target and key not in pools:
                pools[key] = self.surroundings.service_pool(each.ingress, *key, each.pool)
        except RejectedError as error:
            each.rejected = error.finding
            return {}
        return target if "redirect" in target else {**target, "pool": pools[key]}

    def _settle_wildcards(self) -> None:
        """Name each path with a `*`, which ingress-nginx takes literally, and keep it harmless."""
        for location in list(self.locations):
            owner, path = location.owner, location.path
            if "*" not in path.text or path.kind in (EXACT, locations.WILDCARDS):
                continue
            shorter = [
                each.owner
                for each in self.locations
                if each.owner is not owner and path.text.startswith(each.path.text)
            ]
            is_open = not (owner.rejected or owner.guards)
            if any(e.name.namespace != owner.name.namespace for e in shorter) or (
                is_open and any(each.rejected or each.guards for each in shorter)
            ):
                advice = "needs `use-regex`, or a shorter path of another object applies; left out"
                self.locations.remove(location)
            elif self.surroundings.is_reviewed:
                continue
            else:
                advice = "has no `use-regex`, so each `*` stands for any characters"
            owner.asked.add(Finding(f"path {path.text}", advice))

    def _widen_guards(self) -> None:
        """Apply the guard of `/admin` to `/admin.php` too, if its type is left open.

        ingress-nginx reads such a path as a `Prefix`, but many people expect the plain beginning
        that a location of nginx is. The requests still go to the pool that ingress-nginx chooses.
        """
        for index, location in reversed(list(enumerate(self.locations))):
            owner, text = location.owner, location.match.get("path", "")
            if location.path.kind != UNSPECIFIED or location.path.text != text or "*" in text:
                continue
            if not owner.guards:
                continue
            later = self.locations[index + 1 :]
            broader = next((e for e in later if text.startswith(_below(e.match))), None)
            if broader is None or broader.owner.guards or broader.owner.rejected:
                continue
            if "pool" in broader.target and broader.owner.name.namespace == owner.name.namespace:
                wider = _Location(owner, location.path, {"path": f"{text}*"}, broader.target)
                self.locations.insert(index + 1, wider)
                advice = f"its guard also applies to {text}…; `pathType: Prefix` ends it at a slash"
                owner.asked.add(Finding(f"path {text}", advice))

    def _find_login_services(self) -> None:
        for each in self.objects:
            if each.service is not None and each.rejected is None:
                try:
                    each.policy.login = {"auth": self._auth_of(each, each.service)}
                except RejectedError as error:
                    each.rejected = error.finding

    def _auth_of(self, each: _Object, service: LoginService) -> Options:
        """Return the `auth` for a service; one at a path of this host is asked directly."""
        if service.site == self.host:
            path = service.options["path"].replace("{target}", "/").partition("?")[0]
            there = next((e for e in self.locations if locations.takes(e.match, path)), None)
            is_exempt = there is not None and self._is_exempt(there, "no-auth-locations")
            if there is None or there.owner.rejected or (there.owner.service and not is_exempt):
                # The application itself might answer, and so let everybody in.
                advice = f"expected an object without a login that serves {path} of this host"
                raise RejectedError("auth-url", advice)
            if there.target.keys() == {"pool"} and not there.owner.guards:
                return {**service.options, **there.target}
        return service.elsewhere(each.ingress, self.surroundings)

    # Passthrough -----------------------------------------------------------------------------

    def _add_passthrough(self) -> None:
        """Pass TLS to the Service of the path `/`, if an object of its namespace asks for that."""
        root = next((e for e in self.locations if not e.match and "pool" in e.target), None)
        namespace = root.owner.name.namespace if root and self.host else None
        asking = []
        for each in self.objects:
            if each.asked.flag("ssl-passthrough") and each.name.namespace != namespace:
                advice = "needs a host, and a Service of this namespace at its path /; ignored"
                each.asked.add(Finding("ssl-passthrough", advice))
            elif each.asked.flag("ssl-passthrough") and each.rejected is None:
                asking.append(each)
        if not (asking and root):
            return
        if obstacle := self._obstacle_to_passthrough(root.owner.name.namespace):
            advice = f"{obstacle}, so TLS ends at the nodes, which encrypt again"
            for each in asking:
                each.asked.add(Finding("ssl-passthrough", advice))
            self._encrypt_again(root.owner)
        elif key := _service_of(root.path):
            self.passed_to = root.owner
            self.draft.passthrough = self.surroundings.service_pool(root.owner.ingress, *key, {})
            self._note_passthrough(root)

    def _note_passthrough(self, root: _Location) -> None:
        """Name all that clients with TLS no longer meet."""
        advice = f"{root.owner.name} gets all TLS for the host, so only plain HTTP gets here"
        for each in self.locations:
            if each.target != root.target and not self._is_exempt(
                each, "no-tls-redirect-locations"
            ):
                each.owner.asked.add(Finding(f"path {each.path.text}", advice))
        if root.owner.policy.options or root.owner.policy.cors or "sticky" in root.owner.pool:
            advice = "limits, header fields and sticky sessions apply only to plain HTTP"
            root.owner.asked.add(Finding("ssl-passthrough", advice))

    def _obstacle_to_passthrough(self, namespace: str) -> str:
        """Return why nodes have to see the requests for the host; empty if they need not."""
        if (oldest := self.objects[0].name).namespace != namespace:
            return f"{oldest} is older"
        if blocked_networks(self.config):
            return "clients could bypass `block-cidrs` of the ConfigMap"
        own = (each for each in self.objects if each.name.namespace == namespace)
        guard = next((e for e in own if e.guards or e.guards_host), None)
        return "" if guard is None else f"clients could bypass the guard of {guard.name}"

    def _encrypt_again(self, owner: _Object) -> None:
        """Let the paths of `owner` use TLS on both sides of the node."""
        owner.pool, owner.policy.forces_https = {"tls": {"verify": False}, **owner.pool}, True
        pools: dict[tuple[str, str], str] = {}
        for each in self.locations:
            if each.owner is owner and "pool" in each.target:
                each.target = self._target(owner, each.path, each.match, pools)

    def _misdirected(self, secure: list[RouteDraft]) -> list[RouteDraft]:
        """Return the routes for clients with TLS, given those without passthrough.

        A browser may reuse its connection to another host with the same certificate. After a 421,
        it opens a new one with the right server name.
        """
        if not self.draft.passthrough:
            return secure
        refusal = RouteDraft(self.objects[0].name, "/", {"host": self.host, "refuse": 421})
        return [refusal, *(each for each in secure if each.options["host"] != self.host)]

    # Canaries --------------------------------------------------------------------------------

    def _add_canaries(self) -> None:
        """Give each canary its part of the Services at its paths, or else reject it."""
        served = [e for e in self.locations if "pool" in e.target and e.owner.rejected is None]
        by_path = {(each.path.text, each.path.kind == EXACT): each for each in reversed(served)}
        by_service: dict[object, list[_Location]] = {}
        for each in served if self.canaries else ():
            by_service.setdefault(each.service, []).append(each)
        taken: dict[object, Name] = {}
        for canary in self.canaries:
            wishes, paths, unused = canary_of(canary.asked), canary.paths, []
            if not paths and (default := canary.ingress.spec.get("defaultBackend")):
                paths = [IngressPath("/", PREFIX, default)]
            for path in paths:
                primary = by_path.get((path.text, path.kind == EXACT))
                fault = self._fault_of_canary(canary, path, primary, taken)
                # Argo Rollouts and Flagger also copy the paths of other Services.
                is_copy = primary is None or _service_of(path) == _service_of(primary.path)
                if primary and not (fault or is_copy or primary.service in taken):
                    taken[primary.service] = canary.name
                    fault = self._merge(canary, wishes, path, by_service[primary.service])
                if fault:
                    unused.append(Finding(f"path {path.text}", f"{fault}; the canary is left out"))
                    canary.asked.add(unused[-1])
            if unused and len(unused) == len(paths):
                self.draft.rejected[canary.name] = unused[0]
            self.draft.findings[canary.name] = canary.asked.findings

    def _fault_of_canary(
        self,
        canary: _Object,
        path: IngressPath,
        primary: _Location | None,
        taken: Mapping[object, Name],
    ) -> str:
        """Return why a canary cannot join `primary`; `taken` has the canary of each Service."""
        if primary is None:
            return "expected another object that serves this path, with the same pathType"
        if primary.owner.name.namespace != canary.name.namespace:
            return f"belongs to {primary.owner.name}, in another namespace"
        if _service_of(path) == _service_of(primary.path):
            return ""
        if (first := taken.get(primary.service, canary.name)) != canary.name:
            return f"already has the canary {first}"
        if self.draft.passthrough:
            return "has `ssl-passthrough`"
        return "" if _service_of(path) else "expected a Service"

    def _merge(
        self, canary: _Object, wishes: Canary, path: IngressPath, primaries: Sequence[_Location]
    ) -> str:
        """Let the Service at `path` be the canary of `primaries`; return the fault, if any."""
        key, pools = _service_of(path), dict[Name, str]()
        assert key is not None
        for each in primaries:
            if (owner := each.owner).name not in pools:
                try:
                    pools[owner.name] = self.surroundings.service_pool(
                        canary.ingress, *key, owner.pool
                    )
                except RejectedError as error:
                    return str(error)
            if pools[owner.name] != each.target["pool"]:
                each.canary = wishes, pools[owner.name]
        for name in canary.asked.differing(primaries[0].owner.asked):
            if "canary" not in name:
                canary.asked.note(name, f"a canary has the settings of {primaries[0].owner.name}")
        return ""

    # Routes ----------------------------------------------------------------------------------

    def _add_routes(self) -> bool:
        """Make the routes of the draft; return False if that has rejected a further object."""
        self._close_neighbours()
        if self.passed_to is not None and self.passed_to.rejected is not None:
            self.draft.passthrough = ""
        served = [each for each in self.objects if each.rejected is None]
        secure = [*self._host_routes(served)]
        plain, to_https, redirected = [*secure], self._to_https(), 0
        for location, routes in self._steps(served):
            secure += routes
            if location is not None and self._needs_https(location):
                redirected += 1
                options = {**location.match, **to_https}
                plain.append(RouteDraft(location.owner.name, location.path.text, options))
            else:
                plain += routes
        if self.draft.has_tls and 0 < redirected == len(self.locations):
            plain = [RouteDraft(self.locations[-1].owner.name, "/", to_https)]
        named = [*self._at_all_names(secure)]
        self.draft.secure = [*self._misdirected(named), *self._twin("https")]
        self.draft.plain = [
            *(self._at_all_names(plain) if redirected else named),
            *self._twin("http"),
        ]
        return all(each.rejected is None for each in served)

    def _steps(
        self, served: Sequence[_Object]
    ) -> Iterator[tuple[_Location | None, list[RouteDraft]]]:
        """Yield each location with its routes, and between them the routes that belong to none."""
        waiting, around = [], None
        self._first_with(snippets.SERVER)
        if server := next((each for each in served if snippets.SERVER in each.snippets), None):
            own, around = snippets.parted(server.snippets[snippets.SERVER])
            waiting = [RouteDraft(server.name, "/", each) for each in own]
        for location in self.locations:
            owner, text = location.owner, location.path.text
            if ahead := [each for each in waiting if snippets.precedes(each.options, text)]:
                waiting = [each for each in waiting if each not in ahead]
                yield None, ahead
            try:
                routes = self._routes_at(location, around)
            except RejectedError as error:
                owner.rejected = error.finding
            else:
                yield location, [RouteDraft(owner.name, text, each) for each in routes]
        yield None, waiting
        if unplaced := next((each for each in self.objects if each.is_unplaced), None):
            yield None, [RouteDraft(unplaced.name, "/", _CLOSED)]

    def _to_https(self) -> Options:
        status = self.config.values.get("http-redirect-code", "")
        chosen = {"redirect_status": int(status)} if status in ("301", "302", "307") else {}
        return {"redirect": "https://{host}", **chosen}

    def _needs_https(self, location: _Location) -> bool:
        policy = location.owner.policy
        return (
            (policy.forces_https or (policy.wants_https and self.draft.has_tls))
            and not policy.redirect
            and not self._is_exempt(location, "no-tls-redirect-locations")
        )

    def _is_exempt(self, location: _Location, key: str) -> bool:
        text = location.path.text
        below = f"{text}/" if location.path.kind != EXACT else text
        return below.startswith(self.config.listed(key, CHALLENGES))

    def _host_routes(self, served: Sequence[_Object]) -> Iterator[RouteDraft]:
        """Yield the routes that come before all locations."""
        if served and (blocked := blocked_networks(self.config)):
            yield RouteDraft(served[0].name, "/", {"from": blocked, "refuse": 403})
        for each in served:
            if not (root := each.asked.text("app-root")) or root == "/":
                continue
            try:
                options = redirect_to("app-root", root if root.startswith("/") else "$")
            except RejectedError:
                each.asked.note("app-root", "expected a path without variables; ignored")
            else:
                options |= {"path": "/", "exact": True, "redirect_status": 302}
                yield RouteDraft(each.name, "/", options)
                break

    def _routes_at(self, location: _Location, around: list[Options] | None) -> list[Options]:
        """Return the routes of a location; `around` are those of the host's `server-snippet`."""
        owner, match = location.owner, location.match
        policy = owner.policy
        if owner.rejected is not None:
            return [{**match, **_CLOSED}]
        if policy.redirect:
            return [_redirecting(match, policy.redirect)]
        if "redirect" in location.target:
            return [_redirecting(match, location.target)]
        needs_login = not self._is_exempt(location, "no-auth-locations")
        routes = list(policy.routes(location.target, needs_login=needs_login))
        if (snippet := owner.snippets.get(snippets.LOCATION)) is not None:
            routes = snippets.combined(snippets.LOCATION, snippet, routes, policy.login)
        if around is not None:
            routes = snippets.combined(snippets.SERVER, around, routes, policy.login)
        routes = [{**each, **policy.cors} for each in _with_canary(location, routes)]
        return [route for each in routes if (route := snippets.within(match, each)) is not None]

    def _at_all_names(self, routes: Sequence[RouteDraft]) -> Iterator[RouteDraft]:
        for name in (self.host, *self.aliases):
            for each in routes:
                if not name:
                    yield each
                elif each.options.get("host", name) == name:
                    yield each._replace(options={"host": name, **each.options})

    def _twin(self, scheme: str) -> Iterator[RouteDraft]:
        """Yield the route that redirects to the host from its name with or without `www.`."""
        host, name = self.host, "from-to-www-redirect"
        owner = next((e for e in self.objects if not e.rejected and e.asked.flag(name)), None)
        twin = host.removeprefix("www.") if host.startswith("www.") else f"www.{host}"
        if owner and host and "*" not in host and not fault_of(RouteSettings, "host", twin):
            options = {**self._to_https(), "host": twin, "redirect": f"{scheme}://{host}"}
            yield RouteDraft(owner.name, "/", options)


def _service_of(path: IngressPath) -> tuple[str, str] | None:
    """Return the name and the port of the Service at `path`; None if it has another backend."""
    service: Mapping[str, Any] = path.backend.get("service", {})
    port = service.get("port", {})
    name = service.get("name")
    return (name, str(port.get("number") or port.get("name", ""))) if name else None


def _with_canary(location: _Location, routes: list[Options]) -> Iterator[Options]:
    """Yield the routes of a location, with those for its canary in place of each to its pool."""
    for route in routes:
        if location.canary is None or route.get("pool") != location.target["pool"]:
            yield route
        else:
            canary, pool = location.canary
            has_keys = any(rule["by"] != "cookie" for rule in location.owner.pool.get("sticky", ()))
            yield from canary.routes(route, pool, has_keys=has_keys)


def _below(match: Options) -> str:
    """Return the text with which the paths below a prefix begin."""
    return f"{match.get('path', '')}/"


def _redirecting(match: Options, redirect: Options) -> Options:
    """Return the route for a redirect, whose own expression captures the whole path."""
    if "path_regex" not in redirect or not match:
        return {**match, **redirect}
    if "path_regex" in match:
        expression = f"(?i)^/((?:{match['path_regex'].removeprefix('(?i)^/')}).*)"
    else:
        ending = "" if match.get("exact") else "(?:/.*)?"
        expression = f"^/({re.escape(match['path'][1:])}{ending})$"
    return {**redirect, "path_regex": expression}
