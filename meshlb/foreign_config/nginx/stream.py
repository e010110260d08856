"""Reads the `stream` blocks of nginx into a draft: TCP, UDP, and TLS that is passed through."""

import math
import re
from collections import Counter
from pathlib import Path
from typing import Final

from meshlb.config.values.pool_weights import POOLS_MAX
from meshlb.foreign_config.addresses import listener_addresses
from meshlb.foreign_config.draft import REFUSED, Draft, ListenerDraft, Options, PoolDraft, fits
from meshlb.foreign_config.nginx.access import OTHER_ADDRESS, clients_of, counts_alike, refuses
from meshlb.foreign_config.nginx.checks import HealthChecks
from meshlb.foreign_config.nginx.directives import left_over
from meshlb.foreign_config.nginx.key_variables import UpstreamKeys
from meshlb.foreign_config.nginx.logs import read_log
from meshlb.foreign_config.nginx.pools import (
    add_address,
    add_upstream,
    demands_on_clients,
    seconds_of,
    tls_to_backends,
    tls_versions,
)
from meshlb.foreign_config.nginx.shared_limits import PoolTimeouts
from meshlb.foreign_config.nginx.syntax import Directive, Scope
from meshlb.foreign_config.notes import ROUTE_LOST
from meshlb.foreign_config.source import SourceLine
from meshlb.model import WEIGHT_MAX, Address

_REFUSED: Final = (
    "this listener cannot refuse the same clients: restrict the port with a packet filter"
)
_OTHER_NAMES: Final = "nginx had no backend for some server names, but a listener has one for all"
_NOT_BY_NAME: Final = (
    "nginx chose by these names only with `ssl_preread on`, without `ssl` in `listen`, and with "
    "`hostnames` for patterns: check `sni` of the listener"
)
_SHARED: Final = (
    "another `server` already listens on this address, and gets all of its clients; left out"
)
_WHOLE: Final = 10_000
"""100 %, in the hundredths of a percent that `split_clients` uses."""
_SEVERAL_POOLS: Final = (
    "servers differ in `proxy_ssl*` or `proxy_protocol`, so it becomes several pools; drains and"
    " `max_connections` apply to each of them separately"
)
_NO_ADDRESS: Final = "expected a host and a port, or an upstream; left out"


def read(stream: Directive, draft: Draft, directory: Path) -> None:
    """Fill `draft` from a `stream` block; file names are relative to `directory`."""
    _Stream(draft, stream, directory).read()


def _addresses_of(listen: Directive) -> list[Address]:
    text = listen.value
    return listener_addresses(f"*:{text}" if re.fullmatch(r"[\d-]+", text) else text)


class _Stream:
    def __init__(self, draft: Draft, stream: Directive, directory: Path) -> None:
        self.draft = draft
        self.stream = stream
        self.directory = directory
        self.checks = HealthChecks(stream, draft.notes)
        self.upstreams = {each.value: each for each in stream.all("upstream")}
        self.keys = UpstreamKeys(stream)
        self.maps = {"".join(each.words[1:2]): each for each in stream.all("map")}
        self.splits = {"".join(each.words[1:2]): each for each in stream.all("split_clients")}
        self.pools: dict[str, PoolDraft | None] = {}
        self.timeouts = PoolTimeouts(draft)
        self.served: dict[tuple[Address, str], ListenerDraft] = {}

    def read(self) -> None:
        top = Scope((self.stream,))
        for server in self.stream.all("server"):
            scope = Scope((server, self.stream), top.usage, server)
            first = len(self.draft.listeners)
            passed = scope.last("proxy_pass")
            listens = scope.own("listen")
            # These only serve `proxy_pass` and the checks of its pool.
            scope.own("health_check", "set")
            for name in ("health_check_timeout", "split_clients"):
                scope.group(name)
            if passed is None or not passed.words:
                self.draft.notes.add(
                    server.place,
                    "a server of `stream`",
                    ROUTE_LOST + "has no `proxy_pass`; left out",
                )
            else:
                for listen in listens:
                    self._listen(scope, listen, passed)
            listeners = self.draft.listeners[first:]
            does = {"admission", "proxy_"} if listeners else set()
            does |= {"proxy_tls"} if scope.value("proxy_ssl") == "on" else set()
            for each in listeners:
                does |= {"tls", *each.options.get("tls", ())} if each.certificates else set()
            for loss in left_over(scope, does, self.draft.notes):
                self._close(
                    loss.line, _REFUSED if loss.instead == REFUSED else loss.instead, *listeners
                )
        for server in self.stream.all("server"):
            if not server.last("proxy_pass"):
                self._close_shared(server)

    def _close_shared(self, left_out: Directive) -> None:
        """Close the listeners that get the clients of a server without a backend."""
        for listen in left_out.all("listen"):
            protocol = "udp" if "udp" in listen.words else "tcp"
            for address in _addresses_of(listen):
                if listener := self.served.get((address, protocol)):
                    self._close(listen, _SHARED, listener)

    def _close(self, line: Directive, instead: str, *listeners: ListenerDraft) -> None:
        self.draft.close(line, instead, lambda: listeners)

    def _restrict(self, scope: Scope, listener: ListenerDraft) -> None:
        """Make a listener admit the same clients, or else none."""
        rules = scope.group("allow", "deny")
        options = clients_of(rules)
        listener.options |= options or {}
        scope.group("set_real_ip_from")
        for each in [each for each in rules if each.name == "deny"][-1:]:
            if options is None:
                self._close(each, _REFUSED, listener)
            elif options and not counts_alike(scope, listener.options):
                self._close(each, OTHER_ADDRESS, listener)

    def _listen(self, scope: Scope, listen: Directive, passed: Directive) -> None:
        found = _addresses_of(listen)
        flags = listen.words[1:]
        if not found:
            self.draft.notes.loses_route(listen, "expected an IP address and a port; left out")
        for address in found:
            protocol = "udp" if "udp" in flags else "tcp"
            if (address, protocol) in self.served:
                if refuses(scope.blocks[0]):
                    self._close(listen, _SHARED, self.served[address, protocol])
                else:
                    self.draft.notes.loses_route(listen, _SHARED)
                continue
            name = f"{protocol}-{address.port}" + ("-ipv6" if ":" in address.host else "")
            listener = self.draft.add_listener(listen.place, name, address, f"listen {address}")
            listener.options["protocol"] = protocol
            self.served[address, protocol] = listener
            if "proxy_protocol" in flags and protocol == "tcp":
                listener.options["proxy_protocol"] = True
            self._restrict(scope, listener)
            if "ssl" in flags:
                certificates = scope.group("ssl_certificate")
                keys = scope.group("ssl_certificate_key")
                for cert, key in zip(certificates, keys, strict=False):
                    files = [str(self.directory / each.value) for each in (cert, key)]
                    listener.add_certificate(cert.place, files[0], files[1])
                tls = tls_versions(scope, self.draft.notes)
                if tls := tls | demands_on_clients(scope, self.directory):
                    listener.options["tls"] = tls
            for each in scope.group("proxy_next_upstream", "proxy_next_upstream_tries"):
                if each.value not in ("on", "0"):
                    self.draft.notes.about(each, "meshlb tries other backends until one accepts")
            seconds = seconds_of(scope.value("proxy_timeout"))
            if seconds is not None:
                key_ = "idle" if protocol == "udp" else "tunnel_idle"
                listener.options["timeouts"] = {key_: seconds}
            read_log([scope], listener, self.draft.notes)
            self._choose_pools(scope, listener, passed)

    def _choose_pools(self, scope: Scope, listener: ListenerDraft, passed: Directive) -> None:
        """Set the pools of a listener, by server name if a `map` chooses them."""
        target = passed.words[0]
        if target in self.splits:
            self._split(scope, listener, self.splits[target])
            return
        names = self.maps.get(target)
        if names is None:
            pool = self._pool(scope, passed.place, target)
            if pool is not None:
                listener.options["pool"] = pool.name
            return
        if names.words[:1] != ("$ssl_preread_server_name",) or listener.protocol != "tcp":
            instead = "a TCP listener can choose the pool only by the server name of TLS; left out"
            self.draft.notes.loses_route(names, instead)
            return
        found: dict[str, list[str]] = {}
        if not names.last("default"):
            self._close(names, _OTHER_NAMES, listener)
        has_stars = any("*" in each for each in names.names if not each.startswith("~"))
        is_read = scope.value("ssl_preread") == "on" and not listener.certificates
        if not is_read or (has_stars and not names.last("hostnames")):
            self._close(names, _NOT_BY_NAME, listener)
        for each in names.block or ():
            if not each.words:
                continue
            pool = self._pool(scope, each.place, each.value)
            if pool is None:
                self._close(each, _OTHER_NAMES, listener)
            elif each.name == "default":
                listener.options["pool"] = pool.name
            elif fits("listener.*.sni.*.names", each.name):
                found.setdefault(pool.name, []).append(each.name)
            else:
                self.draft.notes.loses_route(
                    each, "expected a host name, or `*.` and a name; left out"
                )
        if found:
            listener.options["sni"] = [
                {"names": hosts, "pool": name} for name, hosts in found.items()
            ]

    def _split(self, scope: Scope, listener: ListenerDraft, split: Directive) -> None:
        """Divide the clients of a listener as `split_clients` does."""
        notes = self.draft.notes
        shares = Counter[str]()
        pools = list[PoolDraft]()
        for each in split.block or ():
            if not re.fullmatch(r"\*|[0-9]{1,3}(\.[0-9]{1,2})?%", each.name):
                notes.loses_route(each, "expected a percentage or `*`; left out")
            elif (pool := self._pool(scope, each.place, each.value)) is not None:
                percent = 100 if each.name == "*" else float(each.name[:-1])
                shares[pool.name] += min(round(percent * 100), _WHOLE - shares.total())
                pools.append(pool)
        if not shares.total() or len(shares) > POOLS_MAX:
            notes.loses_route(split, f"expected shares for 1 to {POOLS_MAX} upstreams; left out")
            return
        if shares.total() < _WHOLE:
            notes.about(split, "the clients that had no share are served too")
        if len(shares) == 1:
            listener.options["pool"] = pools[0].name
            return
        unit = max(math.gcd(100, *shares.values()), math.ceil(max(shares.values()) / WEIGHT_MAX))
        listener.options["split"] = {name: math.ceil(n / unit) for name, n in shares.items()}
        variables = set(re.findall(r"\$\{?(?:binary_)?(\w+)", split.words[0]))
        if variables == {"remote_addr"} or any("sticky" in each.options for each in pools):
            for pool in pools:
                pool.options.setdefault("sticky", [{"by": "source-ip"}])
            notes.about(split, "a client keeps its pool for as long as its address has a pin")
        elif "remote_port" not in variables:
            notes.about(split, "each connection is assigned by weight, whatever this key is")

    def _pool(self, scope: Scope, place: SourceLine, target: str) -> PoolDraft | None:
        transport = self._transport(scope, target)
        key = f"{target} {transport}"
        if key not in self.pools:
            if target in self.upstreams:
                pool: PoolDraft | None = add_upstream(self.draft, self.upstreams[target], self.keys)
                if any(each.startswith(f"{target} ") for each in self.pools):
                    self.draft.notes.add(place, target, _SEVERAL_POOLS)
            else:
                pool = add_address(self.draft, place, target, 0)
            if pool is None or not pool.backends:
                self.draft.notes.add(place, target, ROUTE_LOST + _NO_ADDRESS)
                pool = None
            else:
                pool.options |= transport
            self.checks.carry_over(target, pool)
            self.pools[key] = pool
        if (pool := self.pools[key]) is not None:
            self.timeouts.allow(pool.name, "connect_timeout", scope.value("proxy_connect_timeout"))
        return pool

    def _transport(self, scope: Scope, target: str) -> Options:
        """Return the options of a pool that nginx sets for each `server`."""
        options: Options = {}
        if scope.value("proxy_protocol") == "on":
            options["proxy_protocol"] = "v1"
        if scope.value("proxy_ssl") == "on":
            name = target if target in self.upstreams else ""
            options["tls"] = tls_to_backends(
                scope, "proxy_", name, self.directory, self.draft.notes
            )
        return options
