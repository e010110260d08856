"""A model of how ingress-nginx chooses a server and a location, and applies access rules.

It follows `controller.go`, `location.go`, `template.go` and `nginx.tmpl`, and uses nothing of
meshlb. It knows no certificates, so it redirects nobody to HTTPS.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from ipaddress import ip_address, ip_network
from typing import NamedTuple

NOT_FOUND = "404"
SLASH_REDIRECT = "redirect that adds a slash"


class Path(NamedTuple):
    text: str
    kind: str
    service: str


@dataclass(eq=False)
class Ingress:
    """An Ingress; `rules` has its paths by host, and `annotations` has names without a prefix."""

    namespace: str
    name: str
    annotations: dict[str, str]
    rules: dict[str, list[Path]]
    default_service: str = ""

    @property
    def is_canary(self) -> bool:
        return "canary" in self.annotations


class Client(NamedTuple):
    """A client's address, and the URLs of the login services that admit it."""

    address: str
    logins: frozenset[str]


@dataclass
class Location:
    """A `location` block. It answers 404 if it has no Service."""

    path: str
    is_exact: bool
    owner: Ingress | None
    service: str
    is_default: bool = False
    annotations: Mapping[str, str] = field(default_factory=dict)
    canary: Ingress | None = None
    canary_service: str = ""
    ingress_path: str = ""

    @property
    def wants_regex(self) -> bool:
        target = self.annotations.get("rewrite-target", self.path)
        return "use-regex" in self.annotations or target != self.path


class DuplicateLocationError(Exception):
    """nginx refuses the generated file, because a server has the same path twice."""


class Server:
    def __init__(self, name: str, default: Location) -> None:
        self.name = name
        self.locations = [default]
        self.has_passthrough = False

    @property
    def has_regexes(self) -> bool:
        return any(location.wants_regex for location in self.locations)

    def add(self, new: Location) -> None:
        for index, old in enumerate(self.locations):
            if old.path == new.path:
                if old.is_exact != new.is_exact:
                    break  # The controller looks no further, even if the path has a second block.
                if old.is_default:
                    self.locations[index] = new
                return
        self.locations.append(new)

    def finish(self) -> None:
        """Sort the locations, and split each plain prefix `/a` into `/a/` and an exact `/a`."""
        ordered = sorted(self.locations, key=lambda each: (len(each.path), each.path), reverse=True)
        exact_paths = {location.path for location in ordered if location.is_exact}
        self.locations = []
        for location in ordered:
            location.ingress_path = location.path
            if location.path == "/" or location.is_exact or location.wants_regex:
                self.locations.append(location)
                continue
            self.locations.append(replace(location, path=location.path.removesuffix("/") + "/"))
            if location.path not in exact_paths:
                self.locations.append(replace(location, is_exact=True))
        blocks = {(each.path, each.is_exact, each.ingress_path) for each in self.locations}
        if len(blocks) < len(self.locations) and not self.has_regexes:
            raise DuplicateLocationError

    def rivals_of(self, location: Location | None) -> list[Location]:
        """Return the blocks of the prefixes `/a` and `/a/`, if `location` is a block of either.

        Both become `location /a/`, so nginx refuses the file, and only one of them is ever in
        force. The model keeps both, since an operator relies on the access rules of each.
        """
        if location is None or self.has_regexes:
            return []
        prefixes = [each for each in self.locations if not each.is_exact]
        if not any(each.service == location.service for each in prefixes):
            return []
        path = location.path.removesuffix("/") + "/"
        rivals = [each for each in prefixes if each.path == path]
        return rivals if len(rivals) > 1 else []

    def location_for(self, path: str) -> Location | None:
        """Return the location of a request; None if nginx redirects it to the path with a slash."""
        if self.has_regexes:
            return next(each for each in self.locations if re.search(f"(?i)^{each.path}", path))
        same = [location for location in self.locations if location.path == path]
        if same:
            return max(same, key=lambda location: location.is_exact)
        if any(location.path == f"{path}/" for location in self.locations):
            return None
        prefixes = (each for each in self.locations if not each.is_exact)
        return max(
            (each for each in prefixes if path.startswith(each.path)),
            key=lambda location: len(location.path),
        )

    def passthrough_location(self, server_name: str) -> Location | None:
        """Return the location whose Service gets the TLS connections for a server name, if any."""
        if not self.has_passthrough or server_name != self.name:
            return None
        return next(location for location in self.locations if location.path == "/")


class Controller:
    """The servers for a ConfigMap and some Ingresses, of which the oldest comes first."""

    def __init__(self, ingresses: Sequence[Ingress], config: Mapping[str, str]) -> None:
        self.config = config
        self.servers = {"": Server("", Location("/", False, None, "", is_default=True))}
        ordinary = [ingress for ingress in ingresses if not ingress.is_canary]
        for ingress in ordinary:
            self._add_servers(ingress)
        for ingress in ordinary:
            for host, paths in ingress.rules.items():
                for text, kind, service in paths:
                    self.servers[host].add(
                        Location(
                            text, kind == "Exact", ingress, service, False, self.settings(ingress)
                        )
                    )
        for ingress in ingresses:
            if ingress.is_canary:
                self._add_canary(ingress)
        for server in self.servers.values():
            server.finish()

    def settings(self, ingress: Ingress) -> dict[str, str]:
        """Return the annotations of an Ingress, with the defaults from the ConfigMap."""
        defaults = {key.removeprefix("global-"): value for key, value in self.config.items()}
        return defaults | ingress.annotations

    def _add_servers(self, ingress: Ingress) -> None:
        default = Location("/", False, ingress, ingress.default_service, True)
        default.annotations = self.settings(ingress)
        catch_all = self.servers[""].locations
        if ingress.default_service and not ingress.rules and catch_all[0].is_default:
            ignored = "permanent-redirect", "rewrite-target", "use-regex"
            kept = {key: text for key, text in default.annotations.items() if key not in ignored}
            catch_all[0] = replace(default, is_default=False, annotations=kept)
        for host in ingress.rules:
            server = self.servers.setdefault(host, Server(host, replace(default)))
            server.has_passthrough |= "ssl-passthrough" in ingress.annotations

    def _add_canary(self, canary: Ingress) -> None:
        for host, paths in canary.rules.items():
            for location in self.servers[host].locations if host in self.servers else ():
                for text, kind, service in paths:
                    is_same = (text, kind == "Exact") == (location.path, location.is_exact)
                    if is_same and location.service and location.canary is None:
                        location.canary = canary
                        location.canary_service = service

    def server_for(self, host: str) -> Server:
        wildcard = f"*.{host.partition('.')[2]}"
        return self.servers.get(host) or self.servers.get(wildcard) or self.servers[""]


def refusal(settings: Mapping[str, str], client: Client) -> str:
    """Return how a location with these settings turns a client away; empty if it admits it."""
    if "auth-secret" in settings:  # No Secret exists.
        return "503"
    if "configuration-snippet" in settings:  # The only snippet is `return 403;`.
        return "403"
    if "permanent-redirect" in settings:
        return "redirect"

    def is_listed(name: str) -> bool:
        return name in settings and ip_address(client.address) in ip_network(settings[name])

    is_denied = is_listed("denylist-source-range")
    is_allowed = not is_denied and is_listed("whitelist-source-range")
    is_denied |= "whitelist-source-range" in settings and not is_allowed
    login = settings.get("auth-url")
    if login and settings.get("satisfy") == "any":
        return "" if is_allowed or login in client.logins else "401"
    if is_denied:
        return "403"
    return "401" if login and login not in client.logins else ""


def answer(location: Location | None, client: Client) -> str | set[str]:
    """Return the Services that may get a request, or else what the client is told."""
    if location is None:
        return SLASH_REDIRECT
    services = {location.service, location.canary_service} - {""}
    return refusal(location.annotations, client) or services or NOT_FOUND
