"""Reads `keepalived.conf` into a draft: floating addresses, and listeners for virtual servers.

See keepalived.conf(5). Features that meshlb lacks, such as `track_script`, become notes.
"""

import glob
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from meshlb.foreign_config.addresses import backend_address, listener_addresses
from meshlb.foreign_config.draft import Draft, Options, PoolDraft, Row, fits, parse_number
from meshlb.foreign_config.nginx.syntax import Directive, Scope
from meshlb.foreign_config.notes import NO_COUNTERPART, table, unset
from meshlb.foreign_config.routing.limits import limit_connections
from meshlb.foreign_config.source import SourceLine, UnreadableError, read_text
from meshlb.model import Address

FILES_MAX: Final = 100
DEPTH_MAX: Final = 20
"""The most included files, and the deepest nesting of blocks. Real files have two or three; an
import with more fails."""

CLUSTER_PORT: Final = 7946
"""The port that nodes use among themselves after `meshlb init`."""

PERSISTENCE_S: Final = 360.0
"""The value of `persistence_timeout` if none is given."""

_TOKEN: Final = re.compile(
    r'"(?P<quoted>[^"]*)"|(?P<mark>[{}])|(?P<comment>[#!].*)|(?:\$\{\w*\}|[^\s{}"])+'
)
_VARIABLE: Final = re.compile(r"\$(?:\{(\w+)\}|(\w+))", re.ASCII)
_DEFINITION: Final = re.compile(r"\s*\$(\w+)\s*=\s*(.*?)\s*", re.ASCII)

_CHECKED: Final = (
    "probes only open a connection or request a path, so a server that fails the old check still "
    "gets clients"
)
_CLIENTS: Final = (
    "backends see the address of a node instead of the client's; for TCP, `proxy_protocol` of "
    "the pool tells them the client's"
)
_SCRIPTS: Final = "meshlb runs no scripts: watch its log and its metrics instead"

_DRAIN: Final = "to move the addresses, run `meshlb drain --node`, and later `meshlb ready --node`"
_TRACKING: Final = {
    "track_bfd": f"meshlb does not speak BFD, but its nodes probe each other; {_DRAIN}",
    "track_file": f"meshlb does not watch this file; {_DRAIN}",
    "track_interface": "a node gives up its addresses if it loses its way to the clients, the "
    "members or a busy pool, and another node has not; other interfaces are not watched",
    "track_process": "a node gives up its addresses if it cannot serve its clients, whatever "
    f"else runs on the machine; {_DRAIN}",
    "track_script": "a node gives up its addresses if it cannot serve its clients, whatever a "
    f"script reports; {_DRAIN}",
}
"""The advice for each `track_*` block of a VRRP instance or sync group."""

_INSTANCE: Final = table(
    {
        """
    accept advert_int authentication debug down_timer_adverts garp_extra_if
    interface lvs_sync_daemon_interface mcast_dst_ip mcast_src_ip native_ipv6 no_accept nopreempt
    preempt preempt_delay priority state strict_mode unicast_peer unicast_src_ip
    unicast_ttl use_vmac version virtual_ipaddress virtual_ipaddress_excluded virtual_router_id
    vmac_xmit_base
    """: "",
        "dont_track_primary": "a node always watches the interface of a floating address",
        "notify": _SCRIPTS,
    },
)
_GROUP: Final = table({"global_tracking group sync_group_tracking_weight": "", "notify": _SCRIPTS})
_SERVER: Final = table(
    {
        """
    alpha connect_timeout delay_before_retry delay_loop ha_suspend hysteresis ip_family lb_algo
    lb_kind lvs_method lvs_sched nat_mask omega persistence_timeout protocol
    quorum real_server retry sorry_server virtualhost warmup
    """: "",
        "notify": _SCRIPTS,
        "persistence_engine": "meshlb recognises these clients only by their address",
        "persistence_granularity": "meshlb treats each address as one client",
        "quorum_down": _SCRIPTS,
        "quorum_up": _SCRIPTS,
    },
)
_BALANCE: Final = {
    **dict.fromkeys(("lc", "wlc", "sed", "nq", "lblc", "lblcr"), "least-connections"),
    **dict.fromkeys(("sh", "mh", "dh"), "rendezvous"),
}
_CHECK_TIMEOUT_S: Final = 5
"""The default of keepalived's `connect_timeout`."""

_OTHER_CHECKS: Final = (
    *("BFD_CHECK", "DNS_CHECK", "FILE_CHECK", "MISC_CHECK", "PING_CHECK", "SMTP_CHECK"),
    *("SSL_GET", "UDP_CHECK"),
)


def read(text: str, start: SourceLine, draft: Draft) -> None:
    """Fill `draft` from the text of a `keepalived.conf`, whose first line is `start`.

    Raises:
        UnreadableError: the braces do not match, or the file exceeds a limit.
    """
    top = Directive(start, "", (), _Files(draft).read(text, start))
    for instance in top.all("vrrp_instance"):
        _read_instance(instance, draft)
    for group in top.all("vrrp_sync_group"):
        draft.notes.about(group, "meshlb moves each address independently of the others")
        _note(group, _GROUP, draft)
    groups = {" ".join(each.words): each for each in top.all("virtual_server_group")}
    for server in top.all("virtual_server"):
        _read_server(server, groups, draft)


def _read_instance(instance: Directive, draft: Draft) -> None:
    for block in instance.all("virtual_ipaddress", "virtual_ipaddress_excluded"):
        for each in block.block or ():
            if fits("cluster.addresses", each.name):
                draft.addresses.setdefault(each.name)
            else:
                instead = "expected an IP address that can move from one machine to another"
                if (variable := _VARIABLE.search(each.name)) is not None:
                    instead = unset("keepalived", variable[1] or variable[2])
                draft.notes.about(each, instead)
    hosts = [each.name for block in instance.all("unicast_peer") for each in block.block or ()]
    if hosts:
        hosts += [each.value for each in instance.all("unicast_src_ip")]
    found = [backend_address(f"[{host}]:{CLUSTER_PORT}") for host in hosts]
    draft.members |= dict.fromkeys(sorted(str(each) for each in found if each is not None))
    _note(instance, _INSTANCE, draft)


def _read_server(server: Directive, groups: dict[str, Directive], draft: Draft) -> None:
    """Add a listener for each address, and one pool for all of them."""
    protocol = Scope((server,)).value("protocol").lower() or "tcp"
    addresses = list(_addresses_of(server, groups))
    if not addresses or protocol not in ("tcp", "udp"):
        instead = "expected an address, a port, and TCP or UDP; left out"
        draft.notes.loses_route(server, instead)
        return
    name = f"{protocol}-{addresses[0].port}"
    pool = draft.add_pool(server.place, name, server.text)
    for address in addresses:
        listener = draft.add_listener(
            server.place, f"{protocol}-{address.port}", address, server.text
        )
        listener.options |= {"protocol": protocol, "pool": pool.name}
    draft.notes.about(server, _CLIENTS)
    _read_sessions(server, pool)
    for real in server.all("real_server"):
        _read_backend(real, server, addresses[0].port, pool, draft)
    for sorry in server.all("sorry_server"):
        own: Options = {"sticky": False} if "sticky" in pool.options else {}
        _add_backend(sorry, addresses[0].port, pool, draft, backup=True, **own)
    if protocol == "udp":
        _keep_tcp_checks(server, pool, draft)
    _note(server, _SERVER, draft)


def _keep_tcp_checks(server: Directive, pool: PoolDraft, draft: Draft) -> None:
    """Probe the backends of a UDP server by TCP if keepalived probes all of them so."""
    if "health" not in pool.options:
        return
    checks = [real.last("HTTP_GET") or real.last("TCP_CHECK") for real in server.all("real_server")]
    kinds = {check.name if check and not check.last("connect_ip") else None for check in checks}
    if len(kinds) == 1 and None not in kinds:
        pool.options["health"]["protocol"] = "tcp"
        for sorry in server.all("sorry_server"):
            draft.notes.about(sorry, "meshlb probes it by TCP too, so it must accept connections")
        return
    for backend in pool.backends:
        backend.options.pop("health", None)
    for option in ("path", "host", "status"):
        pool.options["health"].pop(option, None)
    instead = "a pool has one kind of check, at its backends' addresses; all are probed by UDP"
    draft.notes.add(server.place, "TCP checks of only some servers, or of other addresses", instead)


def _addresses_of(server: Directive, groups: dict[str, Directive]) -> Iterator[Address]:
    if server.words[:1] == ("group",):
        group = groups.get(" ".join(server.words[1:]))
        found = [(each.name, *each.words) for each in (group.block or () if group else ())]
    else:
        found = [server.words]
    for words in found:
        if len(words) > 1:
            yield from listener_addresses(f"[{words[0]}]:{words[1]}")


def _read_sessions(server: Directive, pool: PoolDraft) -> None:
    """Read how clients are distributed, and how long each of them stays with its server."""
    algorithm = server.last("lvs_sched") or server.last("lb_algo")
    balance = _BALANCE.get(algorithm.value) if algorithm else None
    if balance is not None:
        pool.options["balance"] = balance
    persistence = server.last("persistence_timeout")
    if persistence is not None:
        ttl = parse_number(persistence.value) or PERSISTENCE_S
        pool.stick([{"by": "source-ip", "ttl": float(ttl)}])
    elif balance == "rendezvous":
        pool.stick([{"by": "source-ip"}])


def _add_backend(
    real: Directive, port: int, pool: PoolDraft, draft: Draft, **options: Any
) -> Row | None:
    """Add the backend for a server and return it; None if it has no valid address."""
    host, given = (*real.words, "", "")[:2]
    address = backend_address(f"[{host}]:{given or port}")
    if address is None:
        draft.notes.about(real, "expected an address and a port; left out")
        return None
    pool.add_backend(real.place, address, **options)
    return pool.backends[-1]


def _read_backend(
    real: Directive, server: Directive, port: int, pool: PoolDraft, draft: Draft
) -> None:
    weight = parse_number(Scope((real,)).value("weight"))
    if weight == 0:
        draft.notes.about(real, "has the weight 0; left out")
        return
    backend = _add_backend(real, port, pool, draft, **({"weight": weight} if weight else {}))
    if backend is None:
        return
    limit = real.last("uthreshold")
    limit_connections(draft.notes, pool, (limit or real).place, limit.value if limit else "")
    _read_health(real, server, backend, pool, draft)


def _read_health(
    real: Directive, server: Directive, backend: Row, pool: PoolDraft, draft: Draft
) -> None:
    """Read the health checks: a probe opens a connection, or requests the first path."""
    for check in real.all(*_OTHER_CHECKS):
        draft.notes.add(check.place, f"{check.name} of a server", _CHECKED)
    for check in real.all("HTTP_GET"):
        for url in list(check.all("url"))[:1]:
            for key, name in (("path", "path"), ("host", "virtualhost")):
                text = Scope((url, check, real, server)).value(name)
                if text and fits(f"pool.*.health.{key}", text):
                    pool.options.setdefault("health", {})[key] = text
            statuses = ",".join(word for each in url.all("status_code") for word in each.words)
            health = pool.options.get("health", {})
            if "path" in health and fits("pool.*.health.status", statuses):
                health["status"] = statuses
    for check in real.all("HTTP_GET", "TCP_CHECK"):
        health = pool.options.setdefault("health", {})
        text = Scope((check, real, server)).value("connect_timeout")
        is_valid = re.fullmatch(r"[0-9.]+", text) and fits("pool.*.health.timeout", f"{text}s")
        seconds = text if is_valid else _CHECK_TIMEOUT_S
        health["timeout"] = max(float(seconds), health.get("timeout", 0))
        other = check.last("connect_port")
        port = None if other is None else parse_number("".join(other.words))
        if port and f"{port}" != "".join(real.words[1:2]):
            backend.options["health"] = {"port": port}


def _note(block: Directive, known: dict[str, str], draft: Draft) -> None:
    """Add notes on the options of a block that are lost."""
    for each in block.block or ():
        name = "notify" if each.name.startswith("notify_") else each.name
        if name in _TRACKING:
            tracked = " ".join((name, *(entry.name for entry in each.block or ())))
            draft.notes.add(each.place, tracked, _TRACKING[name])
        elif instead := known.get(name, NO_COUNTERPART):
            draft.notes.about(each, instead)


# Syntax -----------------------------------------------------------------------------------------


class _Files:
    """Reads a file and its includes. Each line is a directive, with or without a block."""

    def __init__(self, draft: Draft) -> None:
        self._notes = draft.notes
        self._variables: dict[str, str] = {}
        self._files = 0

    def read(self, text: str, start: SourceLine) -> tuple[Directive, ...]:
        found: list[list[Directive]] = [[]]
        opened: list[tuple[SourceLine, Sequence[str]]] = []
        for number, raw in enumerate(text.split("\n"), start.line):
            place = SourceLine(start.file, number)
            words = list[str]()
            for word in self._words_of(raw):
                if word == "{":
                    if not words and found[-1] and found[-1][-1].block is None:
                        last = found[-1].pop()  # The brace is on a line of its own.
                        words = [last.name, *last.words]
                    opened.append((place, words or [""]))
                    found.append([])
                    words = []
                    if len(opened) > DEPTH_MAX:
                        raise UnreadableError(f"{place}: blocks are nested too deeply")
                elif word == "}":
                    found[-1] += self._directives(place, words)
                    words = []
                    if not opened:
                        raise UnreadableError(f"{place}: found a `}}` without its `{{`")
                    block = tuple(found.pop())
                    where, (name, *rest) = opened.pop()
                    found[-1].append(Directive(where, name, tuple(rest), block))
                else:
                    words.append(word)
            found[-1] += self._directives(place, words)
        if opened:
            where, names = opened[-1]
            raise UnreadableError(f"{where}: the block of `{' '.join(names)}` is never closed")
        return tuple(found[0])

    def _words_of(self, raw: str) -> Iterator[str]:
        """Yield the words and braces of a line, with the values of its variables."""
        if (defined := _DEFINITION.fullmatch(raw)) is not None:
            self._variables[defined[1]] = defined[2].strip('"')
            return
        # Templates for several machines use variables of the environment.
        known = {**os.environ, **self._variables}
        raw = _VARIABLE.sub(lambda match: known.get(match[1] or match[2], match[0]), raw)
        for match in _TOKEN.finditer(raw):
            if match["comment"]:
                return
            yield match[0] if match["quoted"] is None else match["quoted"]

    def _directives(self, place: SourceLine, words: Sequence[str]) -> Iterable[Directive]:
        if not words:
            return ()
        if words[0] != "include" or len(words) != 2:
            return (Directive(place, words[0], tuple(words[1:])),)
        paths = _files_in(Path(place.file).parent, words[1]) or _files_in(Path("/"), words[1])
        if not paths:
            self._notes.add(
                place, " ".join(words), "found no such file; put it there, and import again"
            )
        self._files += len(paths)
        if self._files > FILES_MAX:
            raise UnreadableError(f"{place}: more than {FILES_MAX} files are included")
        return [
            each for path in paths for each in self.read(read_text(path), SourceLine(str(path), 1))
        ]


def _files_in(folder: Path, pattern: str) -> list[Path]:
    """Return the files that match the pattern of an `include`, sorted by name."""
    names = [] if "\0" in pattern else glob.glob(pattern, root_dir=folder)
    return sorted(folder / name for name in names if not os.path.isdir(folder / name))
