"""Reports a listener's port whose firewall rule seems to have been forgotten on this machine.

Such a port has never answered the members' probes, although it does at another member. The probes
cannot tell that from a firewall that admits only clients. So the report causes no failover, and the
first client from another machine ends it. Local clients prove nothing, as they bypass the firewall.

Spec: protocol/spec/addresses.md, A32.
"""

from ipaddress import ip_address, ip_network
from typing import Final

from meshlb.core.fitness.checks import Check, Reading
from meshlb.model import NodeName
from meshlb.net.addresses.interfaces import local_ips
from meshlb.net.sockets.tcp_connections import recent_clients
from meshlb.node.sensors.arrivals import ClientArrivals
from meshlb.node.sensors.client_network import ClientNetworkSensor
from meshlb.node.sensors.pings import Pings
from meshlb.node.serving import Serving

_DEBIAN_HOSTNAME_IP: Final = ip_address("127.0.1.1")
"""The address of the machine's name in Debian's /etc/hosts, which no interface lists."""


def unopened_port_readings(
    node_name: NodeName,
    serving: Serving,
    client_network: ClientNetworkSensor,
    arrivals: ClientArrivals,
    pings: Pings,
) -> list[Reading]:
    """Return a failing reading for each port that neither probes nor remote clients have reached.

    Once a remote client has reached a port, that is remembered in `pings`.
    """
    readings = []
    for network, port in client_network.unopened_ports():
        subject = f"port {port} in {network}"
        version = ip_network(network).version
        listeners = [
            listener.name
            for listener in serving.plane.settings.listeners
            if listener.protocol != "udp" and listener.bind.port == port
            if ip_address(listener.bind.host).version == version
        ]
        if not listeners or subject in pings.ever_worked:
            continue
        has_accepted = any(map(arrivals.has_new_client, listeners))
        if has_remote_client(network, port, has_accepted=has_accepted):
            pings.note_working(subject)
        else:
            readings.append(Reading(node_name, Check.UNOPENED_PORT, subject))
    return readings


def has_remote_client(network: str, port: int, *, has_accepted: bool) -> bool:
    """Return whether a client from another machine has reached `port` in `network`.

    A remote client that has disconnected may leave no trace in the kernel's tables, whereas a local
    one does. So if these list no client at all, the result is `has_accepted`: whether a listener at
    the port has just accepted a connection.
    """
    subnet = ip_network(network)
    own_ips = {ip for ip in (*local_ips(), _DEBIAN_HOSTNAME_IP) if ip.version == subnet.version}
    try:
        if not recent_clients(own_ips, port):
            return has_accepted
        clients = recent_clients([ip for ip in own_ips if ip in subnet], port)
    except OSError:
        return has_accepted
    return any(ip not in own_ips and not ip.is_loopback for ip in clients)
