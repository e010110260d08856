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
from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.nginx.templates import variables_in
from meshlb.foreign_syntax.source import SourceLine
from meshlb.migration.addresses import listener_addresses
from meshlb.migration.draft import (
    HOW_TO_REFUSE_ADVICE,
    Draft,
    ListenerDraft,
    Options,
    PoolDraft,
    is_valid_option,
)
from meshlb.migration.nginx.access import (
    DIFFERENT_ADDRESS_ADVICE,
    expect_proxy_header,
    listener_address_lists,
    may_refuse,
    sees_same_address,
)
from meshlb.migration.nginx.checks import HealthChecks
from meshlb.migration.nginx.directives import report_unused
from meshlb.migration.nginx.key_variables import UpstreamKeys
from meshlb.migration.nginx.logs import read_log
from meshlb.migration.nginx.pools import (
    add_single_backend_pool,
    add_upstream,
    client_verification_options,
    seconds_of,
    tls_to_backends,
    tls_version_options,
)
from meshlb.migration.nginx.shared_limits import PoolTimeouts
from meshlb.migration.nginx.syntax import Scope
from meshlb.migration.notes import ROUTE_LOST
from meshlb.model import WEIGHT_MAX, Address

_PACKET_FILTER_ADVICE: Final = (
    "this listener cannot refuse the same clients: restrict the port with a packet filter"
)
_OTHER_NAMES_ADVICE: Final = (
    "nginx had no backend for some server names, but a listener has one for all"
)
_SNI_NOT_READ_ADVICE: Final = (
    "nginx chose by these names only with `ssl_preread on`, without `ssl` in `listen`, and with "
    "`hostnames` for patterns: check `sni` of the listener"
)
_SHARED_ADDRESS_ADVICE: Final = (
    "another `server` already listens on this address, and gets all of its clients; left out"
)
_ONE_LABEL_ADVICE: Final = (
    "`*.` matches only one label in `sni`, and deeper names get the default pool: add them there"
)
_HUNDRED_PERCENT: Final = 10_000
"""100 %, in the hundredths of a percent that `split_clients` uses."""
_SEVERAL_POOLS_ADVICE: Final = (
    "servers differ in `proxy_ssl*` or `proxy_protocol`, so it becomes several pools; drains and"
    " `max_connections` apply to each of them separately"
)
_BAD_TARGET_ADVICE: Final = "expected a host and a port, or an upstream; left out"


def read(stream: Directive, draft: Draft, directory: Path) -> None:
    """Fill `draft` from a `stream` block; file names are relative to `directory`."""
    _StreamReader(draft, stream, directory).read()


def _addresses_of(listen: Directive) -> list[Address]:
    """Return the addresses of a `listen`, which may have only a port or a range of ports."""
    text = listen.value
    addresses = listener_addresses(f"*:{text}" if re.fullmatch(r"[\d-]+", text) else text)
    if "ipv6only=off" in listen.words:
        # nginx accepts IPv4 clients on this IPv6 socket, for which meshlb needs a second listener.
        addresses += [Address("0.0.0.0", each.port) for each in addresses if each.host == "::"]
    return addresses


class _StreamReader:
    """Converts one `stream` block into listeners and pools."""

    def __init__(self, draft: Draft, stream: Directive, directory: Path) -> None:
        self.draft = draft
        self.stream = stream
        self.directory = directory
        self.checks = HealthChecks(stream, draft.notes)
        self.upstreams = {block.value: block for block in stream.find_all("upstream")}
        self.upstream_names = {name.lower(): name for name in self.upstreams}  # Case is ignored.
        self.keys = UpstreamKeys(stream)
        # The `map` and `split_clients` blocks, by the variable that each one defines.
        self.maps = {"".join(block.words[1:2]): block for block in stream.find_all("map")}
        self.splits = {
            "".join(block.words[1:2]): block for block in stream.find_all("split_clients")
        }
        self.pools: dict[str, PoolDraft | None] = {}
        """The pools so far, by target and way of connecting; None if the target has no backend."""
        self.timeouts = PoolTimeouts(draft)
        self.listeners: dict[tuple[Address, str], ListenerDraft] = {}
        """The listeners so far, by address and protocol."""

    def read(self) -> None:
        top = Scope((self.stream,))
        for server in self.stream.find_all("server"):
            # A scope looks directives up as nginx inherits them. `top.usage` records which ones are
            # converted, for each server separately.
            scope = Scope((server, self.stream), top.usage, server)
            first_index = len(self.draft.listeners)
            proxy_pass = scope.use_last("proxy_pass")
            listens = scope.use_own("listen")
            # Mark these as used: they matter only for `proxy_pass` and the health checks of its
            # pool.
            scope.use_own("health_check", "set")
            for name in ("health_check_timeout", "split_clients"):
                scope.use_all(name)
            if proxy_pass is None or not proxy_pass.words:
                self.draft.notes.add(
                    server.place,
                    "a server of `stream`",
                    ROUTE_LOST + "has no `proxy_pass`; left out",
                )
            else:
                for listen in listens:
                    self._read_listen(scope, listen, proxy_pass)

            # Report the unused directives, as far as the server has the features that they affect.
            listeners = self.draft.listeners[first_index:]
            # `admission` stands for the access rules, and `proxy_` for the directives with that
            # prefix.
            features = {"admission", "proxy_"} if listeners else set()
            features |= {"proxy_tls"} if scope.use_value("proxy_ssl") == "on" else set()
            for listener in listeners:
                features |= (
                    {"tls", *listener.options.get("tls", ())} if listener.certificates else set()
                )
            for lost_rule in report_unused(scope, features, self.draft.notes):
                # The usual advice is to write a route, which these listeners do not have.
                advice = (
                    _PACKET_FILTER_ADVICE
                    if lost_rule.advice == HOW_TO_REFUSE_ADVICE
                    else lost_rule.advice
                )
                self._fail_closed(lost_rule.directive, advice, *listeners)

        for server in self.stream.find_all("server"):
            if not server.find_last("proxy_pass"):
                self._refuse_on_shared_addresses(server)

    def _refuse_on_shared_addresses(self, left_out: Directive) -> None:
        """Refuse everybody on the addresses that a server without a backend shares with others.

        That server is left out, so its clients would otherwise reach another server's backends.
        """
        for listen in left_out.find_all("listen"):
            protocol = "udp" if "udp" in listen.words else "tcp"
            for address in _addresses_of(listen):
                if listener := self.listeners.get((address, protocol)):
                    self._fail_closed(listen, _SHARED_ADDRESS_ADVICE, listener)

    def _fail_closed(self, directive: Directive, advice: str, *listeners: ListenerDraft) -> None:
        """Make `listeners` refuse everybody, because `directive` cannot be converted."""
        self.draft.fail_closed(directive, advice, lambda: listeners)

    def _read_access_rules(self, scope: Scope, listener: ListenerDraft) -> None:
        """Convert `allow` and `deny` for a listener; if that fails, make it refuse everybody."""
        rules = scope.use_all("allow", "deny")
        options = listener_address_lists(rules)
        listener.options |= options or {}
        scope.use_all("set_real_ip_from")  # Mark it as used; `sees_same_address` only peeks at it.
        deny_rules = [rule for rule in rules if rule.name == "deny"]
        for last_deny in deny_rules[-1:]:
            if options is None:
                self._fail_closed(last_deny, _PACKET_FILTER_ADVICE, listener)
            elif options and not sees_same_address(scope, listener.options):
                self._fail_closed(last_deny, DIFFERENT_ADDRESS_ADVICE, listener)

    def _read_listen(self, scope: Scope, listen: Directive, proxy_pass: Directive) -> None:
        """Add a listener for each address of one `listen` directive."""
        addresses = _addresses_of(listen)
        flags = listen.words[1:]
        if not addresses:
            self.draft.notes.add_route_lost(listen, "expected an IP address and a port; left out")
        for address in addresses:
            protocol = "udp" if "udp" in flags else "tcp"
            if (address, protocol) in self.listeners:
                # The clients of this server go to the earlier one, and would skip its access rules.
                if may_refuse(scope.blocks[0]):
                    self._fail_closed(
                        listen, _SHARED_ADDRESS_ADVICE, self.listeners[address, protocol]
                    )
                else:
                    self.draft.notes.add_route_lost(listen, _SHARED_ADDRESS_ADVICE)
                continue

            name = f"{protocol}-{address.port}" + ("-ipv6" if ":" in address.host else "")
            listener = self.draft.add_listener(listen.place, name, address, f"listen {address}")
            listener.options["protocol"] = protocol
            self.listeners[address, protocol] = listener
            if address.host == "0.0.0.0" and addresses[0].host == "::":
                self.draft.mapped_ipv4_binds.add(address)
            if "proxy_protocol" in flags and protocol == "tcp":
                expect_proxy_header(listener, [scope], self.draft.notes)
            self._read_access_rules(scope, listener)

            if "ssl" in flags:
                certificates = scope.use_all("ssl_certificate")
                keys = scope.use_all("ssl_certificate_key")
                for cert, key in zip(certificates, keys, strict=False):
                    files = [str(self.directory / directive.value) for directive in (cert, key)]
                    listener.add_certificate(cert.place, files[0], files[1])
                tls = tls_version_options(scope, self.draft.notes)
                if tls := tls | client_verification_options(scope, self.directory):
                    listener.options["tls"] = tls

            for directive in scope.use_all("proxy_next_upstream", "proxy_next_upstream_tries"):
                if directive.value not in ("on", "0"):
                    self.draft.notes.add_for_line(
                        directive, "meshlb tries other backends until one accepts"
                    )
            seconds = seconds_of(scope.use_value("proxy_timeout"))
            if seconds is not None:
                timeout_option = "idle" if protocol == "udp" else "tunnel_idle"
                listener.options["timeouts"] = {timeout_option: seconds}
            read_log([scope], listener, self.draft.notes)
            self._choose_pools(scope, listener, proxy_pass)

    def _choose_pools(self, scope: Scope, listener: ListenerDraft, proxy_pass: Directive) -> None:
        """Set the pool of a listener, or several if a `split_clients` or an SNI `map` chooses."""
        target = proxy_pass.words[0]
        if target in self.splits:
            self._read_split_clients(scope, listener, self.splits[target])
            return
        sni_map = self.maps.get(target)
        if sni_map is None:
            pool = self._pool_for(scope, proxy_pass.place, target)
            if pool is not None:
                listener.options["pool"] = pool.name
            return
        if sni_map.words[:1] != ("$ssl_preread_server_name",) or listener.protocol != "tcp":
            advice = "a TCP listener can choose the pool only by the server name of TLS; left out"
            self.draft.notes.add_route_lost(sni_map, advice)
            return

        hosts_by_pool: dict[str, list[str]] = {}
        # A listener has a pool for all other names, and always chooses by the server name. Where
        # nginx did not, clients could reach a backend that they could not reach before.
        if not sni_map.find_last("default"):
            self._fail_closed(sni_map, _OTHER_NAMES_ADVICE, listener)
        has_wildcards = any("*" in key for key in sni_map.child_names if not key.startswith("~"))
        reads_sni = scope.use_value("ssl_preread") == "on" and not listener.certificates
        if not reads_sni or (has_wildcards and not sni_map.find_last("hostnames")):
            self._fail_closed(sni_map, _SNI_NOT_READ_ADVICE, listener)

        for entry in sni_map.block or ():
            if not entry.words:  # It is a flag, such as `hostnames`.
                continue
            pool = self._pool_for(scope, entry.place, entry.value)
            if pool is None:
                self._fail_closed(entry, _OTHER_NAMES_ADVICE, listener)
            elif entry.name == "default":
                listener.options["pool"] = pool.name
            elif is_valid_option("listener.*.sni.*.names", entry.name):
                hosts_by_pool.setdefault(pool.name, []).append(entry.name)
                if entry.name.startswith("*."):
                    self.draft.notes.add_for_line(entry, _ONE_LABEL_ADVICE)
            else:
                self.draft.notes.add_route_lost(
                    entry, "expected a host name, or `*.` and a name; left out"
                )
        if hosts_by_pool:
            listener.options["sni"] = [
                {"names": hosts, "pool": name} for name, hosts in hosts_by_pool.items()
            ]

    def _read_split_clients(self, scope: Scope, listener: ListenerDraft, split: Directive) -> None:
        """Divide the clients of a listener as `split_clients` does."""
        notes = self.draft.notes
        shares = Counter[str]()
        pools = list[PoolDraft]()
        for entry in split.block or ():
            if not re.fullmatch(r"\*|[0-9]{1,3}(\.[0-9]{1,2})?%", entry.name):
                notes.add_route_lost(entry, "expected a percentage or `*`; left out")
            elif (pool := self._pool_for(scope, entry.place, entry.value)) is not None:
                # `*` gets whatever the earlier lines have left.
                percent = 100 if entry.name == "*" else float(entry.name[:-1])
                shares[pool.name] += min(round(percent * 100), _HUNDRED_PERCENT - shares.total())
                pools.append(pool)
        if not shares.total() or len(shares) > POOLS_MAX:
            notes.add_route_lost(split, f"expected shares for 1 to {POOLS_MAX} upstreams; left out")
            return
        if shares.total() < _HUNDRED_PERCENT:
            notes.add_for_line(split, "the clients that had no share are served too")
        if len(shares) == 1:
            listener.options["pool"] = pools[0].name
            return

        # Scale the shares down to small weights of at most `WEIGHT_MAX`.
        unit = max(math.gcd(100, *shares.values()), math.ceil(max(shares.values()) / WEIGHT_MAX))
        listener.options["split"] = {
            name: math.ceil(share / unit) for name, share in shares.items()
        }

        # nginx hashes the split's key. If that is the address, a client keeps its pool.
        variables = {name.removeprefix("binary_") for name in variables_in(split.value)}
        if variables == {"remote_addr"} or any("sticky" in pool.options for pool in pools):
            for pool in pools:
                pool.options.setdefault("sticky", [{"by": "source-ip"}])
            notes.add_for_line(
                split, "a client keeps its pool for as long as its address has a pin"
            )
        elif "remote_port" not in variables:
            notes.add_for_line(split, "each connection is assigned by weight, whatever this key is")

    def _pool_for(self, scope: Scope, source_line: SourceLine, target: str) -> PoolDraft | None:
        """Return the pool for an upstream or an address; None, with a note, if it has no backend.

        A target gets one pool for each way of connecting to it (see `_transport_options`).
        """
        target = self.upstream_names.get(target.lower(), target)
        transport = self._transport_options(scope, target)
        key = f"{target} {transport}"
        if key not in self.pools:
            if target in self.upstreams:
                pool: PoolDraft | None = add_upstream(self.draft, self.upstreams[target], self.keys)
                if any(known_key.startswith(f"{target} ") for known_key in self.pools):
                    self.draft.notes.add(source_line, target, _SEVERAL_POOLS_ADVICE)
            else:
                pool = add_single_backend_pool(self.draft, source_line, target, 0)
            if pool is None or not pool.backends:
                self.draft.notes.add(source_line, target, ROUTE_LOST + _BAD_TARGET_ADVICE)
                pool = None
            else:
                pool.options |= transport
            self.checks.apply_to_pool(target, pool)
            self.pools[key] = pool
        if (pool := self.pools[key]) is not None:
            self.timeouts.raise_to(
                pool.name, "connect_timeout", scope.use_value("proxy_connect_timeout")
            )
        return pool

    def _transport_options(self, scope: Scope, target: str) -> Options:
        """Return a pool's options for TLS and the PROXY protocol, which nginx sets per `server`."""
        options: Options = {}
        if scope.use_value("proxy_protocol") == "on":
            options["proxy_protocol"] = "v1"
        if scope.use_value("proxy_ssl") == "on":
            name = target if target in self.upstreams else ""
            options["tls"] = tls_to_backends(
                scope, "proxy_", name, self.directory, self.draft.notes
            )
        return options
