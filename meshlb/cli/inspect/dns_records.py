"""`meshlb doctor --site`: compares the DNS records of a site with the cluster's addresses.

A *foreign* address belongs to no node. It may be a leftover, or lead to the nodes through NAT or a
balancer, which often cannot be reached from the inside. Such doubts are notes, not findings.
A *spare* node needs no record, as it stands by for a floating address that has one.
"""

import socket
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from ipaddress import ip_address
from typing import Final

from meshlb.cli.inspect.diagnosis import CONNECT_S, NodeAnswers, places_of, problem
from meshlb.cli.local_shortcuts import names_without_dns, reached_locally
from meshlb.config import Settings
from meshlb.model import Address
from meshlb.monitoring.findings.finding import Finding
from meshlb.net.addresses.interfaces import Interfaces
from meshlb.net.sockets.tcp import describe
from meshlb.text.host_port import split_port
from meshlb.text.name_lists import some
from meshlb.views import MemberView

PORTS_MAX: Final = 4
"""How many listeners are tried at an address, as each attempt may time out."""


class RecordCheck:
    """Checks the records of sites, and collects `notes` on what it cannot know."""

    def __init__(self, settings: Settings, answers: NodeAnswers, notes: list[str]) -> None:
        self._settings = settings
        self._notes = notes
        self._members = answers.members
        self._floating = answers.status.addresses
        live_last = sorted(answers.members, key=lambda each: (_serves(each), each.is_self))
        self._owners = {host: each for each in live_last for host in _hosts_of(each)}
        self._known = {*self._owners, *self._floating}

    def findings(self, sites: Sequence[Address]) -> Iterator[Finding]:
        """Yield dead addresses, and nodes without a record; port 0 stands for any listener's."""
        if not self._members:
            yield problem("the DNS records were not checked", "run this on a node that answers")
            return
        recorded = set[str]()
        unexplained = set[str]()
        self._notes += names_without_dns(site.host for site in sites)
        for site in sites:
            hosts = [each.host for each in places_of(site)]
            if not hosts:
                yield problem(f"{site.host} does not resolve", "check the name and its DNS records")
            with ThreadPoolExecutor() as threads:
                reasons = threads.map(partial(self._why_dead, port=site.port), hosts)
                faults = dict(zip(hosts, reasons, strict=True))
            for host, fault in faults.items():
                if host not in self._known and (not fault or self._may_be_outside(host, faults)):
                    unexplained.add(host)
                    self._notes.append(_doubt(site.host, host, fault))
                elif fault:
                    yield problem(
                        f"{site.host} leads to {host}, where nobody serves: {fault}",
                        "see `meshlb status`, and check that a listener is bound to this address"
                        if host in self._floating
                        else f"remove that {'AAAA' if ':' in host else 'A'} record, or make a node"
                        " serve there",
                    )
            self._notes += reached_locally([host for host in hosts if not faults[host]])
            recorded.update(hosts)
        delegated = self._settings.dns.names if self._settings.dns else ()
        if (
            recorded
            and not unexplained
            and all(it.host.rstrip(".") not in delegated for it in sites)
        ):
            yield from self._nodes_without_record(recorded)

    def _why_dead(self, host: str, port: int) -> str:
        """Return why clients are not served at `host`; empty if they seem to be."""
        owner = self._owners.get(host)
        if owner is not None and not _serves(owner):  # A frozen node still accepts connections.
            return f"its member {owner.name} is {'a witness' if owner.witness else 'away'}"
        binds = [each.bind for each in self._settings.listeners if each.protocol != "udp"]
        binds.sort(key=lambda each: (each.host not in (host, "0.0.0.0", "::"), each.port))
        ports = list(dict.fromkeys(each.port for each in binds if each.port))
        faults = []
        for each in [port] if port else ports[:PORTS_MAX]:
            try:
                socket.create_connection((host, each), CONNECT_S).close()
            except OSError as error:
                faults.append(f"port {each}: {describe(error)}")
            else:
                return ""
        return ", ".join(faults)

    def _may_be_outside(self, host: str, records: Collection[str]) -> bool:
        """Return whether NAT or a balancer could explain a foreign address that does not answer."""
        with suppress(OSError), closing(Interfaces()) as interfaces:
            if any(ip_address(host) in each.address.network for each in interfaces.addresses()):
                return False
        if self._known.isdisjoint(records):
            return True
        # Other records name nodes. Only IPv4 is commonly translated while IPv6 is not.
        return ":" not in host and all(":" in each for each in self._known.intersection(records))

    def _nodes_without_record(self, recorded: set[str]) -> Iterator[Finding]:
        networks = {_scope(each) for each in recorded.intersection(self._floating)}
        for member in filter(_serves, self._members):
            held = [host for host, view in self._floating.items() if view.holder == member.name]
            if member.condition == "drained" or recorded & {*held, *_hosts_of(member)}:
                continue
            wanted = [each for each in held if not networks or _scope(each) in networks]
            if wanted or not networks:  # Otherwise it is a spare.
                yield problem(
                    f"no record leads to node {member.name}, so it gets no clients",
                    f"add a record for its address ({some(wanted or _hosts_of(member))}); if the"
                    " node serves another name, give that with a further --site",
                )


def _serves(member: MemberView) -> bool:
    return member.state == "alive" and not member.witness


def _hosts_of(member: MemberView) -> list[str]:
    in_cluster = [split_port(member.address)[0]] if member.address else []
    return list(dict.fromkeys([*(member.client_hosts or ()), *in_cluster]))


def _scope(host: str) -> tuple[int, bool]:
    return ip_address(host).version, ip_address(host).is_private


def _doubt(site: str, host: str, fault: str) -> str:
    unknown = "which nodes it leads to"
    if fault:
        unknown = f"whether clients are served there, as it gets no connection ({fault})"
    return (
        f"{site} leads to {host}, which is not a known address of a node. Behind NAT or a"
        f" balancer, this machine cannot tell {unknown}. Check it from outside, and remove the"
        " record if it is a leftover"
    )
