"""`meshlb doctor --site`: compares the DNS records of a site with the cluster's addresses.

It reports records that lead to no serving node, and nodes to which no record leads. A node needs no
record if it stands by for a floating address that has one.

A record may have an address that belongs to no node. That may be a leftover, or may lead to the
nodes through NAT or a balancer, which often cannot be reached from the inside. The command cannot
tell which, so it prints a note instead of reporting a problem.
"""

import socket
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from ipaddress import ip_address
from typing import Final

from meshlb.cli.inspect.diagnosis import (
    CONNECT_TIMEOUT_S,
    NodeResponses,
    doctor_finding,
    resolve_addresses,
)
from meshlb.cli.local_shortcuts import hosts_file_warnings, local_address_warnings
from meshlb.config import Settings
from meshlb.model import Address
from meshlb.monitoring.findings.finding import Finding
from meshlb.net.addresses.interfaces import Interfaces
from meshlb.net.sockets.tcp import describe
from meshlb.text.host_port import split_port
from meshlb.text.name_lists import shortened_list
from meshlb.views import MemberView

PORTS_MAX: Final = 4
"""The most listener ports that are tried at one address, as each attempt may time out."""


class DnsRecordCheck:
    """Checks the DNS records of sites, and appends to `notes` what it cannot verify from here."""

    def __init__(self, settings: Settings, responses: NodeResponses, notes: list[str]) -> None:
        self._settings = settings
        self._notes = notes
        self._members = responses.members
        self._floating_addresses = responses.status.addresses
        # If several members have had an address, the last in this order wins: one that serves.
        ordered_members = sorted(
            responses.members, key=lambda member: (_serves_clients(member), member.is_self)
        )
        self._member_by_host = {
            host: member for member in ordered_members for host in _hosts_of(member)
        }
        self._cluster_hosts = {*self._member_by_host, *self._floating_addresses}

    def findings(self, sites: Sequence[Address]) -> Iterator[Finding]:
        """Yield a finding for each record where nobody serves, and each node without a record.

        A site with port 0 is tried at the ports of the listeners.
        """
        if not self._members:
            yield doctor_finding(
                "the DNS records were not checked", "run this on a node that answers"
            )
            return

        recorded_hosts = set[str]()
        unknown_hosts = set[str]()
        self._notes += hosts_file_warnings(site.host for site in sites)
        for site in sites:
            hosts = [address.host for address in resolve_addresses(site)]
            if not hosts:
                yield doctor_finding(
                    f"{site.host} does not resolve", "check the name and its DNS records"
                )
            with ThreadPoolExecutor() as threads:
                reasons = threads.map(partial(self._why_not_served, port=site.port), hosts)
                fault_by_host = dict(zip(hosts, reasons, strict=True))

            for host, fault in fault_by_host.items():
                if host not in self._cluster_hosts and (
                    not fault or self._may_be_nat_or_balancer(host, fault_by_host)
                ):
                    unknown_hosts.add(host)
                    self._notes.append(_unknown_address_note(site.host, host, fault))
                elif fault:
                    if host in self._floating_addresses:
                        remedy = (
                            "see `meshlb status`, and check that a listener is bound to this"
                            " address"
                        )
                    else:
                        record_type = "AAAA" if ":" in host else "A"
                        remedy = f"remove that {record_type} record, or make a node serve there"
                    yield doctor_finding(
                        f"{site.host} leads to {host}, where nobody serves: {fault}", remedy
                    )
            self._notes += local_address_warnings(
                [host for host in hosts if not fault_by_host[host]]
            )
            recorded_hosts.update(hosts)

        # An unknown address may lead to any node. And for a delegated name, the cluster's own DNS
        # server chooses the addresses. In both cases, a node without a record proves nothing.
        delegated_names = self._settings.dns.names if self._settings.dns else ()
        if (
            recorded_hosts
            and not unknown_hosts
            and all(site.host.rstrip(".") not in delegated_names for site in sites)
        ):
            yield from self._nodes_without_record(recorded_hosts)

    def _why_not_served(self, host: str, port: int) -> str:
        """Return why clients are not served at `host`; empty if they seem to be."""
        owner = self._member_by_host.get(host)
        # Look at the member's state first, because a frozen node still accepts connections.
        if owner is not None and not _serves_clients(owner):
            return f"its member {owner.name} is {'a witness' if owner.witness else 'away'}"

        # Try first the ports of the listeners that are bound to `host` or to all addresses.
        binds = [
            listener.bind for listener in self._settings.listeners if listener.protocol != "udp"
        ]
        binds.sort(key=lambda bind: (bind.host not in (host, "0.0.0.0", "::"), bind.port))
        listener_ports = list(dict.fromkeys(bind.port for bind in binds if bind.port))
        ports_to_try = [port] if port else listener_ports[:PORTS_MAX]

        faults = []
        for tried_port in ports_to_try:
            try:
                socket.create_connection((host, tried_port), CONNECT_TIMEOUT_S).close()
            except OSError as error:
                faults.append(f"port {tried_port}: {describe(error)}")
            else:
                return ""
        return ", ".join(faults)

    def _may_be_nat_or_balancer(self, host: str, records: Collection[str]) -> bool:
        """Return whether NAT or a balancer could explain why `host` does not answer.

        `host` belongs to no node, and `records` has all addresses of its site.
        """
        with suppress(OSError), closing(Interfaces()) as interfaces:
            if any(ip_address(host) in local.address.network for local in interfaces.addresses()):
                return False  # It is in a subnet of this machine, so it should be reachable.
        if self._cluster_hosts.isdisjoint(records):
            return True  # No record names a node, so the whole site may be behind NAT.

        # Other records name nodes directly. That only fits NAT if those are IPv6 and this one is
        # IPv4, because IPv4 is commonly translated while IPv6 is not.
        return ":" not in host and all(
            ":" in known for known in self._cluster_hosts.intersection(records)
        )

    def _nodes_without_record(self, recorded_hosts: set[str]) -> Iterator[Finding]:
        """Yield a finding for each serving node that no address in `recorded_hosts` leads to."""
        # The kinds of the floating addresses that have a record; empty if the site uses none.
        floating_kinds = {
            _address_kind(host) for host in recorded_hosts.intersection(self._floating_addresses)
        }
        for member in filter(_serves_clients, self._members):
            held_floating = [
                host
                for host, view in self._floating_addresses.items()
                if view.holder == member.name
            ]
            # After `meshlb drain --node`, a node is meant to get no new clients.
            if member.condition == "drained":
                continue
            if recorded_hosts & {*held_floating, *_hosts_of(member)}:
                continue  # A record leads to this node.
            needing_record = [
                host
                for host in held_floating
                if not floating_kinds or _address_kind(host) in floating_kinds
            ]
            # If the site uses floating addresses, a node that holds none of that kind is a standby,
            # and needs no record.
            if needing_record or not floating_kinds:
                addresses = shortened_list(needing_record or _hosts_of(member))
                yield doctor_finding(
                    f"no record leads to node {member.name}, so it gets no clients",
                    f"add a record for its address ({addresses}); if the node serves another"
                    " name, give that with a further --site",
                )


def _serves_clients(member: MemberView) -> bool:
    """Return whether `member` is alive and not a witness."""
    return member.state == "alive" and not member.witness


def _hosts_of(member: MemberView) -> list[str]:
    """Return the IP addresses of a member's listeners, and its address in the cluster."""
    cluster_hosts = [split_port(member.address)[0]] if member.address else []
    return list(dict.fromkeys([*(member.client_hosts or ()), *cluster_hosts]))


def _address_kind(host: str) -> tuple[int, bool]:
    """Return the kind of an IP address: its version, and whether it is private."""
    return ip_address(host).version, ip_address(host).is_private


def _unknown_address_note(site: str, host: str, fault: str) -> str:
    """Return the note about an address of `site` that belongs to no node."""
    open_question = "which nodes it leads to"
    if fault:
        open_question = f"whether clients are served there, as it gets no connection ({fault})"
    return (
        f"{site} leads to {host}, which is not a known address of a node. Behind NAT or a"
        f" balancer, this machine cannot tell {open_question}. Check it from outside, and remove"
        " the record if it is a leftover"
    )
