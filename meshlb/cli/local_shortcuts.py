"""Warns where a test of a site takes a shortcut that real clients cannot take.

A command that tests a site from this machine may find its name in /etc/hosts, or may connect to one
of the machine's own addresses. Then DNS, or the network and the firewall, remain untested.
"""

from collections.abc import Collection, Iterable, Iterator

from meshlb.net.addresses.interfaces import local_ips
from meshlb.net.dns.hosts_file import in_hosts_file


def hosts_file_warnings(names: Iterable[str]) -> Iterator[str]:
    """Yield a warning for each name that this machine finds in /etc/hosts."""
    for name in dict.fromkeys(names):
        if name != "localhost" and any(in_hosts_file(name)):
            yield f"{name} is in this machine's /etc/hosts, so its DNS records were not tested"


def local_address_warnings(hosts: Collection[str]) -> Iterator[str]:
    """Yield a warning for each of `hosts` that is a non-loopback IP address of this machine."""
    own_addresses = {str(ip) for ip in local_ips() if not ip.is_loopback}
    for host in sorted(own_addresses.intersection(hosts)):
        yield (
            f"this machine reached its own address {host} locally, so the network and the firewall"
            " in front of it were not tested; repeat this from another machine"
        )
