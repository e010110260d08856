"""Reads the `stream` blocks of nginx into a draft: TCP, UDP, and TLS that is passed through."""

import math
import re
from collections import Counter
from pathlib import Path
from typing import Final

from meshlb.config.values.pool_weights import POOLS_MAX
from meshlb.foreign_config.addresses import listener_addresses
from meshlb.foreign_config.draft import Draft, ListenerDraft, Options, PoolDraft, fits
from meshlb.foreign_config.nginx.access import clients_of, rules_of
from meshlb.foreign_config.nginx.checks import HealthChecks
from meshlb.foreign_config.nginx.directives import STREAM_REFUSING, instead_of
from meshlb.foreign_config.nginx.key_variables import UpstreamKeys
from meshlb.foreign_config.nginx.logs import read_log
from meshlb.foreign_config.nginx.pools import (
    add_address,
    add_upstream,
    demands_on_clients,
    seconds_of,
    tls_to_backends,
)
from meshlb.foreign_config.nginx.shared_limits import PoolTimeouts
from meshlb.foreign_config.nginx.syntax import Directive, Scope
from meshlb.foreign_config.source import SourceLine
from meshlb.model import WEIGHT_MAX, Address

_REFUSED: Final = (
    "this listener cannot refuse the same clients: restrict the port with a packet filter"
)
_OTHER_NAMES: Final = "clients that ask for another server name are let in too"
_OFF: Final = ("off", "0", "none")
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
        self.served: set[tuple[Address, str]] = set()
        self.converted: list[Directive] = []

    def read(self) -> None:
        servers = [*self.stream.all("server")]
        clients = [self._clients(Scope((server, self.stream))) for server in servers]
        targets = {Scope((server,)).value("proxy_pass") for server in servers}
        self.converted += [each for name, each in self.splits.items() if name in targets]
        self._note(self.stream)
        for server, options in zip(servers, clients, strict=True):
            passed = server.last("proxy_pass")
            scope = Scope((server, self.stream))
            self._note(server)
            if passed is None or not passed.words:
                self.draft.notes.add(
                    server.place, "a server of `stream`", "has no `proxy_pass`; left out"
                )
                continue
            for listen in server.all("listen"):
                self._listen(scope, listen, passed, options)

    def _clients(self, scope: Scope) -> Options:
        """Return the options by which a listener admits the same clients; empty if it cannot."""
        rules = rules_of(scope)
        options = clients_of(rules)
        if options is None:
            return {}
        self.converted += rules
        return options

    def _note(self, block: Directive) -> None:
        """Add notes on directives of a block that refused clients, or that have no counterpart."""
        notes = self.draft.notes
        for each in block.block or ():
            if each.name in STREAM_REFUSING and each.value in _OFF:
                continue
            if each in self.converted:
                continue  # The listener carries it over.
            if each.name in STREAM_REFUSING:
                by_name = each.name == "ssl_reject_handshake"
                notes.about(each, _OTHER_NAMES if by_name else _REFUSED, exposes=True)
            elif instead := instead_of(each, in_stream=True):
                notes.about(each, instead)

    def _listen(self, scope: Scope, listen: Directive, passed: Directive, clients: Options) -> None:
        text, *flags = listen.words or ("",)
        found = listener_addresses(f"*:{text}" if re.fullmatch(r"[\d-]+", text) else text)
        if not found:
            self.draft.notes.about(listen, "expected an IP address and a port; left out")
        for address in found:
            protocol = "udp" if "udp" in flags else "tcp"
            if (address, protocol) in self.served:
                self.draft.notes.about(listen, _SHARED)
                continue
            self.served.add((address, protocol))
            name = f"{protocol}-{address.port}" + ("-ipv6" if ":" in address.host else "")
            listener = self.draft.add_listener(listen.place, name, address, f"listen {address}")
            listener.options |= {"protocol": protocol, **clients}
            if "proxy_protocol" in flags and protocol == "tcp":
                listener.options["proxy_protocol"] = True
            if "ssl" in flags:
                certificates, keys = (
                    scope.group("ssl_certificate"),
                    scope.group("ssl_certificate_key"),
                )
                for cert, key in zip(certificates, keys, strict=False):
                    files = [str(self.directory / each.value) for each in (cert, key)]
                    listener.add_certificate(cert.place, files[0], files[1])
                if demands := demands_on_clients(scope, self.directory):
                    listener.options["tls"] = demands
                if (versions := scope.last("ssl_protocols")) and versions.words == ("TLSv1.3",):
                    listener.options.setdefault("tls", {})["min_version"] = "1.3"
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
            self.draft.notes.about(names, instead)
            return
        found: dict[str, list[str]] = {}
        for each in names.block or ():
            if each.name == "hostnames":
                continue
            pool = self._pool(scope, each.place, each.value)
            if pool is None:
                continue
            if each.name == "default":
                listener.options["pool"] = pool.name
            elif fits("listener.*.sni.*.names", each.name):
                found.setdefault(pool.name, []).append(each.name)
            else:
                self.draft.notes.about(each, "expected a host name, or `*.` and a name; left out")
        if found:
            listener.options["sni"] = [
                {"names": hosts, "pool": name} for name, hosts in found.items()
            ]

    def _split(self, scope: Scope, listener: ListenerDraft, split: Directive) -> None:
        """Divide the clients of a listener as `split_clients` does."""
        notes, shares, pools = self.draft.notes, Counter[str](), list[PoolDraft]()
        for each in split.block or ():
            if not re.fullmatch(r"\*|[0-9]{1,3}(\.[0-9]{1,2})?%", each.name):
                notes.about(each, "expected a percentage or `*`; left out")
            elif (pool := self._pool(scope, each.place, each.value)) is not None:
                percent = 100 if each.name == "*" else float(each.name[:-1])
                shares[pool.name] += min(round(percent * 100), _WHOLE - shares.total())
                pools.append(pool)
        if not shares.total() or len(shares) > POOLS_MAX:
            notes.about(split, f"expected shares for 1 to {POOLS_MAX} upstreams; left out")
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
                self.draft.notes.add(place, target, _NO_ADDRESS)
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
