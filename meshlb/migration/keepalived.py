"""Reads `keepalived.conf` into a draft of a meshlb configuration.

The virtual IPs of VRRP instances become floating addresses, and each `virtual_server` becomes a
pool with its listeners. Features that meshlb lacks, such as `track_script`, become notes for the
user. See keepalived.conf(5).
"""

import glob
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.source import SourceLine, UnreadableError, read_text
from meshlb.migration.addresses import backend_address, listener_addresses
from meshlb.migration.defaults import UNCHECKED_SERVER_ADVICE
from meshlb.migration.draft import (
    Draft,
    Options,
    PoolDraft,
    Row,
    is_valid_option,
    parse_number,
)
from meshlb.migration.notes import NO_COUNTERPART, advice_table
from meshlb.migration.routing.limits import limit_connections
from meshlb.migration.words import UsedWords
from meshlb.model import Address

FILES_MAX: Final = 100
DEPTH_MAX: Final = 20
"""The most included files, and the deepest nesting of blocks. Real files have two or three; an
import with more fails."""

LINE_CHARACTERS_MAX: Final = 10_000
"""The longest line that variables may expand to; in a longer one they stay, and get a note."""

CLUSTER_PORT: Final = 7946
"""The port that nodes use among themselves after `meshlb init`."""

DEFAULT_PERSISTENCE_S: Final = 360.0
"""keepalived's default for a `persistence_timeout` without a value."""

_TOKEN: Final = re.compile(
    r'"(?P<quoted>[^"]*)"|(?P<mark>[{}])|(?P<comment>[#!].*)|(?:\$\{\w*\}|[^\s{}"])+'
)
_VARIABLE: Final = re.compile(r"\$(?:\{(\w+)\}|(\w+))", re.ASCII)
_DEFINITION: Final = re.compile(r"\s*\$(\w+)\s*=\s*(.*?)\s*", re.ASCII)
"""Matches a line that defines a variable: `$NAME = value`."""

_OTHER_CHECK_ADVICE: Final = (
    "probes only open a connection or request a path, so a server that fails the old check still "
    "gets clients"
)
_CLIENT_ADDRESS_ADVICE: Final = (
    "backends see the address of a node instead of the client's; for TCP, `proxy_protocol` of "
    "the pool tells them the client's"
)
_SCRIPTS_ADVICE: Final = "meshlb runs no scripts: watch its log and its metrics instead"

_DRAIN_ADVICE: Final = (
    "to move the addresses, run `meshlb drain --node`, and later `meshlb ready --node`"
)
_TRACKING_ADVICE: Final = {
    "track_bfd": f"meshlb does not speak BFD, but its nodes probe each other; {_DRAIN_ADVICE}",
    "track_file": f"meshlb does not watch this file; {_DRAIN_ADVICE}",
    "track_interface": "a node gives up its addresses if it loses its way to the clients, the "
    "members or a busy pool, and another node has not; other interfaces are not watched",
    "track_process": "a node gives up its addresses if it cannot serve its clients, whatever "
    f"else runs on the machine; {_DRAIN_ADVICE}",
    "track_script": "a node gives up its addresses if it cannot serve its clients, whatever a "
    f"script reports; {_DRAIN_ADVICE}",
}
"""The advice for each `track_*` block of a VRRP instance or sync group."""

_ADVICE: Final = advice_table(
    {
        "delay_before_retry delay_loop nb_get_retry retry warmup": (
            "probes have their own timing: see `interval` and `fall` of `health`"
        ),
        "dont_track_primary": "a node always watches the interface of a floating address",
        "no_accept strict_mode": "a node accepts clients at its floating addresses",
        "notify quorum_down quorum_up": _SCRIPTS_ADVICE,
        "persistence_engine": "meshlb recognises these clients only by their address",
        "persistence_granularity": "meshlb treats each address as one client",
        "BFD_CHECK DNS_CHECK FILE_CHECK MISC_CHECK PING_CHECK SMTP_CHECK SSL_GET UDP_CHECK digest "
        "regex": _OTHER_CHECK_ADVICE,
    },
)
"""The advice for the keywords that are not converted."""

_ANY: Final = ".*"
_NUMBER: Final = r"[0-9]*\.?[0-9]+"
_CHECK_SETTINGS: Final = {"connect_timeout": _NUMBER, "virtualhost": r"\S+", "alpha": "(?:on|off)?"}
_CHECK: Final = _CHECK_SETTINGS | {"connect_ip": r"\S+", "connect_port": r"\d+", "url": ""}
_SHAPES: Final = {
    "": {
        "global_defs vrrp_script vrrp_track_file vrrp_track_process": _ANY,
        "vrrp_instance vrrp_sync_group virtual_server_group": r"\S+",
        "virtual_server": r"\S+ \S+",
    },
    "vrrp_instance": {
        "advert_int debug down_timer_adverts preempt_delay priority unicast_ttl version "
        "virtual_router_id": _NUMBER,
        "accept authentication native_ipv6 nopreempt preempt unicast_peer virtual_ipaddress "
        "virtual_ipaddress_excluded vmac_xmit_base": "",
        "interface lvs_sync_daemon_interface mcast_dst_ip mcast_src_ip unicast_src_ip": r"\S+",
        "garp_extra_if use_vmac": _ANY,
        "state": "MASTER|BACKUP",
        "strict_mode": "off",
    },
    "vrrp_sync_group": {"global_tracking group sync_group_tracking_weight": ""},
    "virtual_server": _CHECK_SETTINGS
    | {
        "hysteresis quorum": "[01]",
        "ha_suspend omega": "",
        "ip_family lb_algo lb_kind lvs_method lvs_sched nat_mask protocol": r"\S+",
        "persistence_timeout": r"\d{0,9}",
        "real_server sorry_server": r"\S+(?: \S+)?",
    },
    "real_server": _CHECK_SETTINGS
    | {"uthreshold weight": r"\d+", "HTTP_GET TCP_CHECK inhibit_on_failure": ""},
    "HTTP_GET": _CHECK,
    "TCP_CHECK": _CHECK,
    "url": {"path virtualhost": r"\S+", "status_code": r"[\d -]+"},
}
"""For each kind of block, the keywords that are converted or make no difference, with the shapes of
their arguments. Any other keyword or argument gets a note.
"""
_ADDRESS_OPTIONS: Final = r"(?:brd|broadcast|dev|label) \S+|scope global|no_track"
"""The words after a virtual IP that make no difference, as a node finds the interface itself."""

_BALANCE_BY_SCHEDULER: Final = {
    **dict.fromkeys(("lc", "wlc", "sed", "nq", "lblc", "lblcr"), "least-connections"),
    **dict.fromkeys(("sh", "mh", "dh"), "rendezvous"),
}
"""The `balance` for each IPVS scheduler; with any other scheduler the pool keeps its default."""
_WEIGHTED_SCHEDULERS: Final = ("wrr", "wlc", "sed", "nq", "lblc", "lblcr", "sh", "mh")
_UNWEIGHTED_SCHEDULERS: Final = ("rr", "lc")
"""The schedulers that spread clients as a pool does: by weight, or equally. Others get a note."""

_CHECK_TIMEOUT_S: Final = 5
"""The default of keepalived's `connect_timeout`."""


def read(text: str, start: SourceLine, draft: Draft) -> None:
    """Fill `draft` from the text of a `keepalived.conf`, whose first line is `start`.

    Raises:
        UnreadableError: the braces do not match, or the file exceeds a limit.
    """
    # The types for nginx's directives fit here too: a name, further `words`, and perhaps a `block`.
    root = Directive(start, "", (), _Parser(draft).read(text, start))
    used = UsedWords()
    _note_unconverted(root, used, draft)
    for instance in root.find_all("vrrp_instance"):
        _read_instance(instance, used, draft)
    _read_preemption([*root.find_all("vrrp_instance")], draft)
    for group in root.find_all("vrrp_sync_group"):
        draft.notes.add_for_line(group, "meshlb moves each address independently of the others")
    server_groups = {
        " ".join(server_group.words): server_group
        for server_group in root.find_all("virtual_server_group")
    }
    for server in root.find_all("virtual_server"):
        _read_virtual_server(server, server_groups, draft)


def _read_instance(instance: Directive, used: UsedWords, draft: Draft) -> None:
    """Read the virtual IPs of a `vrrp_instance`, and the machines that share them."""
    for block in instance.find_all("virtual_ipaddress", "virtual_ipaddress_excluded"):
        for entry in block.block or ():
            # The first word of an entry, parsed as its name, is the address.
            if is_valid_option("cluster.addresses", entry.name):
                draft.addresses.setdefault(entry.name)
                used.take(entry, _ADDRESS_OPTIONS)
                used.report_left_over(entry, draft, None)
            else:
                advice = "expected an IP address that can move from one machine to another"
                if _VARIABLE.search(entry.name):
                    advice = "has a variable that the file does not define: render it first"
                draft.notes.add_for_line(entry, advice)

    # The unicast peers and this machine will be the members of the cluster.
    peers = [entry for block in instance.find_all("unicast_peer") for entry in block.block or ()]
    hosts = [(entry.name, entry) for entry in peers]
    if hosts:
        hosts += [(entry.value, entry) for entry in instance.find_all("unicast_src_ip")]
    addresses = [backend_address(f"[{host}]:{CLUSTER_PORT}") for host, _ in hosts]
    for (_, entry), address in zip(hosts, addresses, strict=True):
        if address is None:
            draft.notes.add_for_line(entry, "expected the address of a machine; left out")
    for entry in peers:
        used.report_left_over(entry, draft, None)
    draft.members |= dict.fromkeys(
        sorted(str(address) for address in addresses if address is not None)
    )


def _read_preemption(instances: Sequence[Directive], draft: Draft) -> None:
    """Convert `nopreempt`. A node has one such option, which then applies to all its addresses."""
    preempting = []
    for instance in instances:
        nopreempt = instance.find_last("nopreempt")
        if nopreempt is None:
            preempting.append(instance)
        elif _value_of("state", instance) == "MASTER" or _value_of("priority", instance) == "255":
            preempting.append(instance)
            advice = (
                "keepalived ignores this with `state MASTER` or `priority 255`; to keep addresses "
                "where they are, set `preempt = false` in [cluster]"
            )
            draft.notes.add_for_line(nopreempt, advice)
        else:
            draft.preempt = False

    for instance in preempting:
        if not draft.preempt:
            advice = "`preempt = false` keeps its addresses in place too, until `meshlb rebalance`"
            draft.notes.add_for_line(instance, advice)


def _read_virtual_server(server: Directive, groups: dict[str, Directive], draft: Draft) -> None:
    """Add a listener for each address of a `virtual_server`, and one pool for all of them.

    `groups` has the `virtual_server_group` blocks by their names.
    """
    protocol = _value_of("protocol", server).lower() or "tcp"
    addresses = list(_addresses_of(server, groups, draft))
    if not addresses or protocol not in ("tcp", "udp"):
        advice = "expected an address, a port, and TCP or UDP; left out"
        draft.notes.add_route_lost(server, advice)
        return
    name = f"{protocol}-{addresses[0].port}"
    pool = draft.add_pool(server.place, name, server.text)
    for address in addresses:
        listener = draft.add_listener(
            server.place, f"{protocol}-{address.port}", address, server.text
        )
        listener.options |= {"protocol": protocol, "pool": pool.name}
    draft.notes.add_for_line(server, _CLIENT_ADDRESS_ADVICE)

    for real_server in server.find_all("real_server"):
        _read_real_server(real_server, server, addresses[0].port, pool, draft)
        if not real_server.words[1:] and len({address.port for address in addresses}) > 1:
            advice = f"gets all clients at port {addresses[0].port}: write a pool for each port"
            draft.notes.add_route_lost(real_server, advice)
    _read_balancing(server, pool, draft)
    # A sorry server gets clients only while the real servers are down, so they must not stick.
    for sorry_server in server.find_all("sorry_server"):
        # With `sticky = false`, a backend does not keep the sessions that it gets.
        options: Options = {"sticky": False} if "sticky" in pool.options else {}
        _add_backend(sorry_server, addresses[0].port, pool, draft, backup=True, **options)
    if protocol == "udp":
        _keep_tcp_checks(server, pool, draft)
    if "path" in pool.options.get("health", ()):
        for backend in server.find_all("real_server", "sorry_server"):
            is_in_pool = any(row.place == backend.place for row in pool.backends)
            if is_in_pool and not backend.find_last("HTTP_GET"):
                draft.notes.add_for_line(backend, UNCHECKED_SERVER_ADVICE)


def _keep_tcp_checks(server: Directive, pool: PoolDraft, draft: Draft) -> None:
    """Keep the TCP or HTTP health check of a UDP `virtual_server`, if all its servers have it.

    Otherwise remove the check's details, and add a note: the pool will be probed by UDP.
    """
    if "health" not in pool.options:
        return
    checks = [
        real_server.find_last("HTTP_GET") or real_server.find_last("TCP_CHECK")
        for real_server in server.find_all("real_server")
    ]
    # None stands for a server without such a check, or whose check goes to another address.
    kinds = {
        check.name if check and not check.find_last("connect_ip") else None for check in checks
    }
    if len(kinds) == 1 and None not in kinds:
        pool.options["health"]["protocol"] = "tcp"
        for sorry_server in server.find_all("sorry_server"):
            draft.notes.add_for_line(
                sorry_server, "meshlb probes it by TCP too, so it must accept connections"
            )
        return
    for backend in pool.backends:
        backend.options.pop("health", None)
    for option in ("path", "host", "status"):
        pool.options["health"].pop(option, None)
    advice = "a pool has one kind of check, at its backends' addresses; all are probed by UDP"
    draft.notes.add(server.place, "TCP checks of only some servers, or of other addresses", advice)


def _addresses_of(
    server: Directive, groups: dict[str, Directive], draft: Draft
) -> Iterator[Address]:
    """Yield the addresses of a `virtual_server`: its own, or those of the group that it names."""
    if server.words[:1] == ("group",):
        group = groups.get(" ".join(server.words[1:]))
        for entry in group.block or () if group else ():
            addresses = listener_addresses(f"[{entry.name}]:{entry.value}")
            if not addresses or entry.words[1:]:
                addresses = []
                draft.notes.add_route_lost(entry, "expected one address and a port; left out")
            yield from addresses
    elif len(server.words) > 1:  # The words are an address and a port.
        yield from listener_addresses(f"[{server.words[0]}]:{server.words[1]}")


def _read_balancing(server: Directive, pool: PoolDraft, draft: Draft) -> None:
    """Read the balancing algorithm, and how long each client stays with its server."""
    algorithm = server.find_last("lvs_sched") or server.find_last("lb_algo")
    balance = _BALANCE_BY_SCHEDULER.get(algorithm.value) if algorithm else None
    if balance is not None:
        pool.options["balance"] = balance
    if algorithm and algorithm.value in _UNWEIGHTED_SCHEDULERS:
        for backend in pool.backends:
            backend.options.pop("weight", None)
    elif algorithm and algorithm.value not in _WEIGHTED_SCHEDULERS:
        advice = "all backends now get clients, by their weights: see `balance` and `backup`"
        draft.notes.add_for_line(algorithm, advice)
    persistence = server.find_last("persistence_timeout")
    ttl: float = 0
    if persistence is not None:
        seconds = parse_number(persistence.value)
        ttl = DEFAULT_PERSISTENCE_S if seconds is None else seconds
    if ttl:
        pool.set_sticky_rules([{"by": "source-ip", "ttl": float(ttl)}])
    elif balance == "rendezvous":
        # Rendezvous hashing uses the session key, so a rule has to make the address that key.
        pool.set_sticky_rules([{"by": "source-ip"}])


def _add_backend(
    directive: Directive, port: int, pool: PoolDraft, draft: Draft, **options: Any
) -> Row | None:
    """Add the backend for a `real_server` or `sorry_server`; return None if its address is invalid.

    `port` is used if the directive has no port of its own.
    """
    host, own_port = (*directive.words, "", "")[:2]
    address = backend_address(f"[{host}]:{own_port or port}")
    if address is None:
        draft.notes.add_for_line(directive, "expected an address and a port; left out")
        return None
    pool.add_backend(directive.place, address, **options)
    return pool.backends[-1]


def _read_real_server(
    real_server: Directive, server: Directive, default_port: int, pool: PoolDraft, draft: Draft
) -> None:
    """Add a `real_server` of the virtual `server` with its weight, limit and health checks."""
    weight = parse_number(_value_of("weight", real_server))
    if weight == 0:
        draft.notes.add_for_line(real_server, "has the weight 0; left out")
        return
    backend = _add_backend(
        real_server, default_port, pool, draft, **({"weight": weight} if weight else {})
    )
    if backend is None:
        return
    limit = real_server.find_last("uthreshold")  # The most connections to this server.
    # A pool has one limit for all its backends, so the smallest is used.
    limit_connections(draft.notes, pool, (limit or real_server).place, limit.value if limit else "")
    _read_health(real_server, server, backend, pool, draft)


def _read_health(
    real_server: Directive, server: Directive, backend: Row, pool: PoolDraft, draft: Draft
) -> None:
    """Convert the health checks of a real server into the `health` of its pool.

    A probe of meshlb opens a connection, or requests one path: the first `url` of an `HTTP_GET`.
    """
    for check in real_server.find_all("HTTP_GET"):
        urls = [*check.find_all("url")]
        for url in urls[1:]:
            draft.notes.add(url.place, "a further `url` of a check", _OTHER_CHECK_ADVICE)
        for url in urls[:1]:
            for option, keyword in (("path", "path"), ("host", "virtualhost")):
                # The innermost of these blocks that has the keyword decides.
                text = _value_of(keyword, url, check, real_server, server)
                if text and not is_valid_option(f"pool.*.health.{option}", text):
                    draft.notes.add(url.place, f"{keyword} {text}", _OTHER_CHECK_ADVICE)
                elif text:
                    health = pool.options.setdefault("health", {})
                    if health.get(option, text) != text:
                        advice = f"all servers are now probed with this {keyword}: see `health`"
                        draft.notes.add(url.place, f"{keyword} {text}", advice)
                    health[option] = text
            statuses = ",".join(word for line in url.find_all("status_code") for word in line.words)
            health = pool.options.get("health", {})
            if "path" in health and is_valid_option("pool.*.health.status", statuses):
                if health.get("status", statuses) != statuses:
                    advice = "all servers now have to answer with this: see `health.status`"
                    draft.notes.add(url.place, f"status_code {statuses}", advice)
                health["status"] = statuses

    for check in real_server.find_all("HTTP_GET", "TCP_CHECK"):
        health = pool.options.setdefault("health", {})
        text = _value_of("connect_timeout", check, real_server, server)
        seconds = float(text) if re.fullmatch(_NUMBER, text) else 0
        # The pool has one time-out for all its backends, so the longest is used.
        health["timeout"] = max(seconds or _CHECK_TIMEOUT_S, health.get("timeout", 0))
        connect_ip = check.find_last("connect_ip")
        is_udp = _value_of("protocol", server).lower() == "udp"  # See `_keep_tcp_checks`.
        if connect_ip and connect_ip.value != real_server.value and not is_udp:
            advice = "meshlb probes the address of the backend itself: check its `health`"
            draft.notes.add_for_line(connect_ip, advice)
        connect_port = check.find_last("connect_port")
        port = None if connect_port is None else parse_number("".join(connect_port.words))
        # The check needs a port only if that is not the server's own.
        if port and f"{port}" != "".join(real_server.words[1:2]):
            backend.options["health"] = {"port": port}


def _value_of(keyword: str, *blocks: Directive) -> str:
    """Return the first argument of `keyword` in the first of the `blocks` that has it, or ""."""
    return next((found.value for block in blocks if (found := block.find_last(keyword))), "")


def _note_unconverted(block: Directive, used: UsedWords, draft: Draft) -> None:
    """Add a note on each directive and argument within `block` that `_SHAPES` does not list."""
    shapes = advice_table(_SHAPES[block.name])
    for directive in block.block or ():
        name = "notify" if directive.name.startswith("notify_") else directive.name
        if name in shapes:
            if not used.take(directive, f"^(?:{shapes[name]})") and not re.match(shapes[name], ""):
                draft.notes.add_for_line(directive, "is not converted with this value")
            else:
                used.report_left_over(directive, draft, None)
            if name in _SHAPES:
                _note_unconverted(directive, used, draft)
        elif name in _TRACKING_ADVICE:
            tracked = " ".join((name, *(entry.name for entry in directive.block or ())))
            draft.notes.add(directive.place, tracked, _TRACKING_ADVICE[name])
        elif name.startswith(("@", "~", "include")):
            # A line for one machine (`@ID`), a repetition (`~SEQ`) or `includer` can hold blocks.
            draft.notes.add_route_lost(directive, "is not read: write it out, and import again")
        else:
            subject = f"{name} of a server" if name.isupper() else directive.text
            draft.notes.add(directive.place, subject, _ADVICE.get(name, NO_COUNTERPART))


# Syntax -----------------------------------------------------------------------------------------


class _Parser:
    """Parses a file and its includes. A line is a directive, perhaps with a block."""

    def __init__(self, draft: Draft) -> None:
        self._notes = draft.notes
        self._variables: dict[str, str] = {}
        self._included_count = 0

    def read(self, text: str, start: SourceLine) -> tuple[Directive, ...]:
        """Return the top-level directives of `text`, whose first line is at `start`."""
        # The directives so far at the top level and in each open block, the innermost last.
        levels: list[list[Directive]] = [[]]
        # For each open block: where it begins, and the words before its brace.
        open_blocks: list[tuple[SourceLine, Sequence[str]]] = []
        for number, line in enumerate(text.split("\n"), start.line):
            source_line = SourceLine(start.file, number)
            words = list[str]()
            for word in self._words_of(line):
                if word == "{":
                    if not words and levels[-1] and levels[-1][-1].block is None:
                        # The brace is on a line of its own, and belongs to the previous directive.
                        previous = levels[-1].pop()
                        words = [previous.name, *previous.words]
                    open_blocks.append((source_line, words or [""]))
                    levels.append([])
                    words = []
                    if len(open_blocks) > DEPTH_MAX:
                        raise UnreadableError(f"{source_line}: blocks are nested too deeply")
                elif word == "}":
                    levels[-1] += self._directives(source_line, words)
                    words = []
                    if not open_blocks:
                        raise UnreadableError(f"{source_line}: found a `}}` without its `{{`")
                    block = tuple(levels.pop())
                    block_start, (name, *arguments) = open_blocks.pop()
                    levels[-1].append(Directive(block_start, name, tuple(arguments), block))
                else:
                    words.append(word)
            levels[-1] += self._directives(source_line, words)
        if open_blocks:
            block_start, names = open_blocks[-1]
            raise UnreadableError(
                f"{block_start}: the block of `{' '.join(names)}` is never closed"
            )
        return tuple(levels[0])

    def _words_of(self, line: str) -> Iterator[str]:
        """Yield the words and braces of a line, with variables replaced by their values.

        A line that defines a variable yields nothing.
        """
        if (definition := _DEFINITION.fullmatch(line)) is not None:
            self._variables[definition[1]] = definition[2]
            return
        line = self._expanded(line)
        for match in _TOKEN.finditer(line):
            if match["comment"]:
                return
            yield match[0] if match["quoted"] is None else match["quoted"]

    def _expanded(self, text: str) -> str:
        """Replace the variables that the file has defined so far, also those in their values."""
        for _ in range(DEPTH_MAX):
            new = _VARIABLE.sub(
                lambda found: self._variables.get(found[1] or found[2], found[0]), text
            )
            if new == text or len(new) > LINE_CHARACTERS_MAX:
                break
            text = new
        return text

    def _directives(self, source_line: SourceLine, words: Sequence[str]) -> Iterable[Directive]:
        """Return the directive that `words` form; for an `include`, those of its files."""
        if not words:
            return ()
        if words[0] != "include" or len(words) != 2:
            return (Directive(source_line, words[0], tuple(words[1:])),)
        paths = _matching_files(Path(source_line.file).parent, words[1]) or _matching_files(
            Path("/"), words[1]
        )
        if not paths:
            self._notes.add(
                source_line, " ".join(words), "found no such file; put it there, and import again"
            )
        self._included_count += len(paths)
        if self._included_count > FILES_MAX:
            raise UnreadableError(f"{source_line}: more than {FILES_MAX} files are included")
        return [
            directive
            for path in paths
            for directive in self.read(read_text(path), SourceLine(str(path), 1))
        ]


def _matching_files(folder: Path, pattern: str) -> list[Path]:
    """Return the files that match the pattern of an `include`, sorted by name."""
    names = [] if "\0" in pattern else glob.glob(pattern, root_dir=folder)
    return sorted(folder / name for name in names if not os.path.isdir(folder / name))
