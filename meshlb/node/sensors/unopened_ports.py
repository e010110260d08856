"""Reports a listener's port whose firewall rule seems to have been forgotten on this machine.

The members' probes cannot tell that from a firewall that admits only clients. So this moves no
duty, and the first client from another machine ends it. Local clients bypass the firewall.

Spec: protocol/spec/addresses.md, A32.
"""

from ipaddress import ip_address, ip_network
from typing import Final

from meshlb.core.fitness.checks import Check, Reading
from meshlb.model import NodeName
from meshlb.net.addresses.interfaces import local_ips
from meshlb.net.sockets.tcp_connections import recent_clients
from meshlb.node.sensors.arrivals import ClientArrivals
from meshlb.node.sensors.client_network import ClientNetwork
from meshlb.node.sensors.pings import Pings
from meshlb.node.serving import Serving

_OWN_NAME: Final = ip_address("127.0.1.1")
"""The address of the machine's name in Debian's /etc/hosts, which no interface lists."""


def unopened_port_readings(
    me: NodeName, serving: Serving, lan: ClientNetwork, arrivals: ClientArrivals, pings: Pings
) -> list[Reading]:
    """Return a reading for each such port; `pings` remembers those at which clients arrive."""
    readings = []
    for network, port in lan.unopened_ports():
        subject = f"port {port} in {network}"
        version = ip_network(network).version
        listeners = [
            each.name
            for each in serving.plane.settings.listeners
            if each.protocol != "udp" and each.bind.port == port
            if ip_address(each.bind.host).version == version
        ]
        if not listeners or subject in pings.worked:
            continue
        has_accepted = any(map(arrivals.has_new_client, listeners))
        if has_remote_client(network, port, has_accepted=has_accepted):
            pings.note_working(subject)
        else:
            readings.append(Reading(me, Check.UNOPENED_PORT, subject))
    return readings


def has_remote_client(network: str, port: int, *, has_accepted: bool) -> bool:
    """Return whether the kernel lists a remote client at this machine's addresses in `network`.

    A client may leave no trace. So `has_accepted` counts too, unless another client explains it.
    """
    inside = ip_network(network)
    own = {ip for ip in (*local_ips(), _OWN_NAME) if ip.version == inside.version}
    try:
        if not recent_clients(own, port):
            return has_accepted
        clients = recent_clients([ip for ip in own if ip in inside], port)
    except OSError:
        return has_accepted
    return any(ip not in own and not ip.is_loopback for ip in clients)
