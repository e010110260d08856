"""Checks a new node's floating addresses, and prints the DNS records and ports that it needs.

A floating address is a virtual IP that moves to a live node. `meshlb init` and `meshlb join` use
this module.
"""

from collections.abc import Sequence
from contextlib import closing, suppress
from ipaddress import ip_interface
from typing import Final

import trio

from meshlb.cli.exit_codes import CommandUsageError, echo
from meshlb.cli.run import address_warnings
from meshlb.config import Settings
from meshlb.config.values.kinds import IpInterface
from meshlb.model import Address
from meshlb.net.addresses.duplicates import machines_using
from meshlb.net.addresses.interfaces import (
    NET_RAW,
    Interfaces,
    has_capability,
    interfaces_for,
    why_no_interface,
)

TAKE_ADDRESSES_HINT: Final = "--take-addresses takes them anyway, as under proxy ARP"


def check_floating_unused(floating: Sequence[str], *, take_addresses: bool) -> None:
    """Refuse floating addresses that this machine cannot hold, or that another machine uses.

    If it can hold one of them, the others may be in the networks of other sites, and only get a
    warning later. `take_addresses` skips the check for other machines.
    """
    # A sandbox may hide the network interfaces; then this check is skipped.
    with suppress(OSError), closing(Interfaces()) as interfaces:
        can_hold_one = bool(interfaces_for([*map(ip_interface, floating)], interfaces.addresses()))
        for address in floating:
            if reason := _why_unusable(address, interfaces, may_be_remote=can_hold_one):
                raise CommandUsageError(
                    f"--floating {address}: expected an unused address in this machine's network,"
                    f" but {reason}. Choose another, or leave --floating out"
                )
    if not take_addresses and (conflicts := describe_conflicts([*map(ip_interface, floating)])):
        raise CommandUsageError(
            f"--floating: expected unused addresses, but {conflicts}. Choose others, or leave"
            f" --floating out; {TAKE_ADDRESSES_HINT}"
        )


def describe_conflicts(floating: Sequence[IpInterface]) -> str:
    """Return which other machines answer for these addresses; empty if none does."""
    if floating and not has_capability(NET_RAW):
        warning = "only root can check that no other machine uses the floating addresses"
        echo(f"meshlb: warning: {warning}; make sure of that before the node starts", err=True)
    mac_by_host = trio.run(machines_using, floating) if floating else {}
    return ", ".join(f"the machine {mac} answers for {host}" for host, mac in mac_by_host.items())


def _why_unusable(text: str, interfaces: Interfaces, *, may_be_remote: bool) -> str:
    """Return why `text` cannot be a floating address on this machine; empty if it can."""
    address = ip_interface(text)
    present = interfaces.addresses()
    for own in (entry.address for entry in present):
        if address.ip == own.ip:
            return "this machine already has it"
        if address.ip in (own.network[0], own.network[-1]):  # The network and broadcast addresses.
            return f"it is reserved in {own.network}"
    if not may_be_remote and not interfaces_for([address], present):
        return why_no_interface(address, present)
    return ""


def print_ports(settings: Settings) -> None:
    """Print the ports that the firewall of a new node must admit."""
    rows: list[tuple[object, str, str]] = [
        (listener.bind, "UDP" if listener.protocol == "udp" else "TCP", "clients")
        for listener in settings.listeners
    ]
    if settings.redis is not None:
        rows.append((settings.redis.bind, "TCP", "Redis clients"))
    if settings.dns is not None:
        rows += [(bind, "TCP and UDP", "resolvers") for bind in settings.dns.bind]
    if settings.cluster is not None:
        rows.append((settings.cluster.bind, "TCP and UDP", "the other members"))
    admin_clients = "operators, machines that join, and a load balancer's health check"
    rows.append((settings.admin.bind, "TCP", admin_clients))
    lines = [
        f"    {bind.port} ({protocol}) to {whom}\n"
        for bind, protocol, whom in rows
        if isinstance(bind, Address) and bind.port and not ip_interface(bind.host).ip.is_loopback
    ]
    echo("If this machine has a firewall, open these ports:\n", err=True)
    echo("".join(dict.fromkeys(lines)), err=True)


def print_dns_records(settings: Settings, local_ip: str) -> None:
    """Print the DNS records that lead clients to the node with the address `local_ip`."""
    for warning, remedy in address_warnings(settings):
        echo(f"meshlb: warning: {warning}; {remedy}", err=True)
    floating = (
        [str(address.ip) for address in settings.cluster.addresses] if settings.cluster else []
    )
    served = settings.listener_ips(floating or [local_ip.strip("[]")])
    # Prefer floating addresses, which keep working if this machine fails.
    hosts = [host for host in served if host in floating] or served
    if not hosts or settings.dns is not None:  # With `[dns]`, the nodes serve the records.
        return
    if hosts[0] in floating:
        echo("Your site's name needs these DNS records, and none for this machine:\n", err=True)
    else:
        echo(
            "Add this machine to your load balancer, if you have one. Otherwise add it to your"
            " site's DNS\n(behind NAT, by its public address):\n",
            err=True,
        )
    remote_hosts = _hosts_out_of_reach(settings.cluster.addresses) if settings.cluster else set()
    for host in hosts:
        record = f"    SITE 60 IN {'AAAA' if ':' in host else 'A'} {host}"
        if host in remote_hosts:  # It is a typo, unless the cluster has another site.
            record += "    ; only if another site serves it: this machine cannot"
        echo(record, err=True)
    echo("\n`meshlb doctor --site SITE` checks the records.", err=True)


def _hosts_out_of_reach(floating: Sequence[IpInterface]) -> set[str]:
    """Return the floating addresses that this machine cannot hold."""
    with suppress(OSError), closing(Interfaces()) as interfaces:
        local_hosts = interfaces_for(floating, interfaces.addresses())
        return {str(address.ip) for address in floating}.difference(local_hosts)
    return set()  # A sandbox hides the network interfaces.
