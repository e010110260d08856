"""Reads the `stream` blocks of nginx into a draft: TCP, UDP, and TLS that is passed through.

Each `listen` address becomes a listener. What cannot be converted becomes a note for the user. If
it may have been an access rule, the import also fails closed. These listeners have no routes, so
the whole listener then refuses everybody until the user has reviewed it.
"""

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
    """Return the addresses of a `listen`, which may have only a port or a range of ports."""
    text = listen.value
    return listener_addresses(f"*:{text}" if re.fullmatch(r"[\d-]+", text) else text)


class _Stream:
    """Converts one `stream` block into listeners and pools."""

    def __init__(self, draft: Draft, stream: Directive, directory: Path) -> None:
        self.draft = draft
        self.stream = stream
        self.directory = directory
        self.checks = HealthChecks(stream, draft.notes)
        self.upstreams = {block.value: block for block in stream.all("upstream")}
        self.keys = UpstreamKeys(stream)
        # The `map` and `split_clients` blocks, by the variable that each one defines.
        self.maps = {"".join(block.words[1:2]): block for block in stream.all("map")}
        self.splits = {"".join(block.words[1:2]): block for block in stream.all("split_clients")}
        self.pools: dict[str, PoolDraft | None] = {}
        self.timeouts = PoolTimeouts(draft)
        self.served: dict[tuple[Address, str], ListenerDraft] = {}
        """The listeners so far, by address and protocol."""

    def read(self) -> None:
        top = Scope((self.stream,))
        for server in self.stream.all("server"):
            scope = Scope((server, self.stream), top.usage, server)
            first_index = len(self.draft.listeners)
            proxy_pass = scope.last("proxy_pass")
            listens = scope.own("listen")
            # Mark these as used: they matter only for `proxy_pass` and the health checks of its
            # pool.
            scope.own("health_check", "set")
            for name in ("health_check_timeout", "split_clients"):
                scope.group(name)
            if proxy_pass is None or not proxy_pass.words:
                self.draft.notes.add(
                    server.place,
                    "a server of `stream`",
                    ROUTE_LOST + "has no `proxy_pass`; left out",
                )
            else:
                for listen in listens:
                    self._listen(scope, listen, proxy_pass)

            # Report the unused directives, as far as the server has the features that they affect.
            listeners = self.draft.listeners[first_index:]
            features = {"admission", "proxy_"} if listeners else set()
            features |= {"proxy_tls"} if scope.value("proxy_ssl") == "on" else set()
            for listener in listeners:
                features |= (
                    {"tls", *listener.options.get("tls", ())} if listener.certificates else set()
                )
            for lost_rule in left_over(scope, features, self.draft.notes):
                # The usual advice is to write a route, which these listeners do not have.
                advice = _REFUSED if lost_rule.instead == REFUSED else lost_rule.instead
                self._close(lost_rule.line, advice, *listeners)

        for server in self.stream.all("server"):
            if not server.last("proxy_pass"):
                self._close_shared(server)

    def _close_shared(self, left_out: Directive) -> None:
        """Refuse everybody on the addresses that a server without a backend shares with others.

        That server is left out, so its clients would otherwise reach another server's backends.
        """
        for listen in left_out.all("listen"):
            protocol = "udp" if "udp" in listen.words else "tcp"
            for address in _addresses_of(listen):
                if listener := self.served.get((address, protocol)):
                    self._close(listen, _SHARED, listener)

    def _close(self, directive: Directive, advice: str, *listeners: ListenerDraft) -> None:
        """Make `listeners` refuse everybody, because `directive` cannot be converted."""
        self.draft.close(directive, advice, lambda: listeners)

    def _restrict(self, scope: Scope, listener: ListenerDraft) -> None:
        """Convert `allow` and `deny` for a listener; if that fails, make it refuse everybody."""
        rules = scope.group("allow", "deny")
        options = clients_of(rules)
        listener.options |= options or {}
        scope.group("set_real_ip_from")  # Mark it as used; `counts_alike` only peeks at it.
        deny_rules = [rule for rule in rules if rule.name == "deny"]
        for last_deny in deny_rules[-1:]:
            if options is None:
                self._close(last_deny, _REFUSED, listener)
            elif options and not counts_alike(scope, listener.options):
                self._close(last_deny, OTHER_ADDRESS, listener)

    def _listen(self, scope: Scope, listen: Directive, proxy_pass: Directive) -> None:
        """Add a listener for each address of one `listen` directive."""
        addresses = _addresses_of(listen)
        flags = listen.words[1:]
        if not addresses:
            self.draft.notes.loses_route(listen, "expected an IP address and a port; left out")
        for address in addresses:
            protocol = "udp" if "udp" in flags else "tcp"
            if (address, protocol) in self.served:
                # The clients of this server go to the earlier one, and would skip its access rules.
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
                    files = [str(self.directory / directive.value) for directive in (cert, key)]
                    listener.add_certificate(cert.place, files[0], files[1])
                tls = tls_versions(scope, self.draft.notes)
                if tls := tls | demands_on_clients(scope, self.directory):
                    listener.options["tls"] = tls

            for directive in scope.group("proxy_next_upstream", "proxy_next_upstream_tries"):
                if directive.value not in ("on", "0"):
                    self.draft.notes.about(
                        directive, "meshlb tries other backends until one accepts"
                    )
            seconds = seconds_of(scope.value("proxy_timeout"))
            if seconds is not None:
                timeout_option = "idle" if protocol == "udp" else "tunnel_idle"
                listener.options["timeouts"] = {timeout_option: seconds}
            read_log([scope], listener, self.draft.notes)
            self._choose_pools(scope, listener, proxy_pass)

    def _choose_pools(self, scope: Scope, listener: ListenerDraft, proxy_pass: Directive) -> None:
        """Set the pool of a listener, or several if a `split_clients` or an SNI `map` chooses."""
        target = proxy_pass.words[0]
        if target in self.splits:
            self._split(scope, listener, self.splits[target])
            return
        sni_map = self.maps.get(target)
        if sni_map is None:
            pool = self._pool(scope, proxy_pass.place, target)
            if pool is not None:
                listener.options["pool"] = pool.name
            return
        if sni_map.words[:1] != ("$ssl_preread_server_name",) or listener.protocol != "tcp":
            advice = "a TCP listener can choose the pool only by the server name of TLS; left out"
            self.draft.notes.loses_route(sni_map, advice)
            return

        hosts_by_pool: dict[str, list[str]] = {}
        # A listener has a pool for all other names, and always chooses by the server name. Where
        # nginx did not, clients could reach a backend that they could not reach before.
        if not sni_map.last("default"):
            self._close(sni_map, _OTHER_NAMES, listener)
        has_wildcards = any("*" in key for key in sni_map.names if not key.startswith("~"))
        reads_sni = scope.value("ssl_preread") == "on" and not listener.certificates
        if not reads_sni or (has_wildcards and not sni_map.last("hostnames")):
            self._close(sni_map, _NOT_BY_NAME, listener)

        for entry in sni_map.block or ():
            if not entry.words:  # It is a flag, such as `hostnames`.
                continue
            pool = self._pool(scope, entry.place, entry.value)
            if pool is None:
                self._close(entry, _OTHER_NAMES, listener)
            elif entry.name == "default":
                listener.options["pool"] = pool.name
            elif fits("listener.*.sni.*.names", entry.name):
                hosts_by_pool.setdefault(pool.name, []).append(entry.name)
            else:
                self.draft.notes.loses_route(
                    entry, "expected a host name, or `*.` and a name; left out"
                )
        if hosts_by_pool:
            listener.options["sni"] = [
                {"names": hosts, "pool": name} for name, hosts in hosts_by_pool.items()
            ]

    def _split(self, scope: Scope, listener: ListenerDraft, split: Directive) -> None:
        """Divide the clients of a listener as `split_clients` does."""
        notes = self.draft.notes
        shares = Counter[str]()
        pools = list[PoolDraft]()
        for entry in split.block or ():
            if not re.fullmatch(r"\*|[0-9]{1,3}(\.[0-9]{1,2})?%", entry.name):
                notes.loses_route(entry, "expected a percentage or `*`; left out")
            elif (pool := self._pool(scope, entry.place, entry.value)) is not None:
                # `*` gets whatever the earlier lines have left.
                percent = 100 if entry.name == "*" else float(entry.name[:-1])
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

        # Scale the shares down to small weights of at most `WEIGHT_MAX`.
        unit = max(math.gcd(100, *shares.values()), math.ceil(max(shares.values()) / WEIGHT_MAX))
        listener.options["split"] = {
            name: math.ceil(share / unit) for name, share in shares.items()
        }

        # nginx hashes the split's key. If that is the address, a client keeps its pool.
        variables = set(re.findall(r"\$\{?(?:binary_)?(\w+)", split.words[0]))
        if variables == {"remote_addr"} or any("sticky" in pool.options for pool in pools):
            for pool in pools:
                pool.options.setdefault("sticky", [{"by": "source-ip"}])
            notes.about(split, "a client keeps its pool for as long as its address has a pin")
        elif "remote_port" not in variables:
            notes.about(split, "each connection is assigned by weight, whatever this key is")

    def _pool(self, scope: Scope, source_line: SourceLine, target: str) -> PoolDraft | None:
        """Return the pool for an upstream or an address; None, with a note, if it has no backend.

        A target gets one pool for each way of connecting to it (see `_transport`).
        """
        transport = self._transport(scope, target)
        key = f"{target} {transport}"
        if key not in self.pools:
            if target in self.upstreams:
                pool: PoolDraft | None = add_upstream(self.draft, self.upstreams[target], self.keys)
                if any(known_key.startswith(f"{target} ") for known_key in self.pools):
                    self.draft.notes.add(source_line, target, _SEVERAL_POOLS)
            else:
                pool = add_address(self.draft, source_line, target, 0)
            if pool is None or not pool.backends:
                self.draft.notes.add(source_line, target, ROUTE_LOST + _NO_ADDRESS)
                pool = None
            else:
                pool.options |= transport
            self.checks.carry_over(target, pool)
            self.pools[key] = pool
        if (pool := self.pools[key]) is not None:
            self.timeouts.allow(pool.name, "connect_timeout", scope.value("proxy_connect_timeout"))
        return pool

    def _transport(self, scope: Scope, target: str) -> Options:
        """Return a pool's options for TLS and the PROXY protocol, which nginx sets per `server`."""
        options: Options = {}
        if scope.value("proxy_protocol") == "on":
            options["proxy_protocol"] = "v1"
        if scope.value("proxy_ssl") == "on":
            name = target if target in self.upstreams else ""
            options["tls"] = tls_to_backends(
                scope, "proxy_", name, self.directory, self.draft.notes
            )
        return options
