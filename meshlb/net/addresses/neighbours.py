"""ARP and IPv6 neighbour discovery for floating addresses, the virtual IPs that move between nodes.

- An announcement (gratuitous ARP) says that an address is here from now on. Without it, neighbours
  that have sent to the address before would go on sending to another machine for some minutes.
- A probe asks whether another machine has an address, or is about to take it, while this one may
  have it too.
- An ordinary request for a neighbour's own address shows whether that neighbour is reachable.

IPv4 uses an ARP announcement and an ARP probe (RFC 5227, 2.3 and 2.1.1). IPv6 uses an unsolicited
neighbour advertisement (RFC 4861, 7.2.6), and a neighbour solicitation (7.2.2) with a nonce (RFC
7527, 4.1). The nonce distinguishes a probe from the solicitations of clients that look for the
address. All of this needs CAP_NET_RAW.
"""

import errno
import fcntl
import os
import socket
import struct
from collections import defaultdict
from collections.abc import Callable, Collection
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final, NamedTuple

import trio

from meshlb.bounded import keep_newest

ANSWER_TIMEOUT_S: Final = 1.0
"""The default time that neighbours have to answer, for checks that are not urgent."""

RECENT_SENDERS_MAX: Final = 16
"""How many recent senders are remembered for each interface, to be probed later.

A few of them are enough to see whether anybody is there.
"""

_QUEUED_MESSAGES_MAX: Final = 1_000
"""The most queued messages that are read from a socket at once; its buffer holds fewer."""

_ETHERNET: Final = 1  # The hardware type.
_ARP: Final = 0x0806  # The EtherType.
_ARP_FRAME_BYTES: Final = 42
_ARP_HEAD: Final = struct.pack("!HHBB", _ETHERNET, 0x0800, 6, 4)
"""The start of an ARP packet for IPv4 over Ethernet: the two types and their address lengths."""
_BROADCAST: Final = b"\xff" * 6
_REQUEST, _REPLY = 1, 2

_SOLICITATION, _ADVERTISEMENT = 135, 136  # ICMPv6 types.
_OVERRIDE: Final = 0x2000_0000  # The flag that makes neighbours replace a cached MAC address.
_SOURCE_LINK_LAYER_ADDRESS, _TARGET_LINK_LAYER_ADDRESS, _NONCE = 1, 2, 14
_HOP_LIMIT: Final = 255
"""Neighbours ignore messages that have passed a router, which lowers the hop limit from 255."""
_ALL_NODES: Final = "ff02::1"
_ICMP6_FILTER: Final = 1
_MESSAGE_BYTES_MAX: Final = 2_048

_SIOCGIFFLAGS, _SIOCGIFHWADDR = 0x8913, 0x8927
_IFREQ: Final = struct.Struct("16sH14s")
"""`struct ifreq`: the name of an interface; then its flags, or the type of its hardware address and
that address.
"""
_NOARP: Final = 0x80
"""The interface uses neither ARP nor neighbour discovery (netdevice(7))."""

Ip = IPv4Address | IPv6Address


class NeighbourMachine(NamedTuple):
    """Another machine that has an address, or is about to take it."""

    hardware_address: str
    has_address: bool
    """Whether it has the address. If not, it probes for the address, as a machine does before
    taking it.
    """
    has_lower_mac: bool
    """Whether its MAC address is lower than that of the interface here, which breaks ties."""


_Parser = Callable[[bytes, bytes], tuple[bytes, bool] | None]
"""A parser that is called with a message and a packed IP address. It returns the MAC address of a
machine that has or wants that IP address, and whether the machine has it; or None if the message is
about something else.
"""


class Neighbours:
    """The neighbours on all interfaces in this network namespace.

    Its sockets stay open: closing a packet socket may take the kernel a tenth of a second, and
    block all other tasks for that time (`synchronize_net` in net/packet/af_packet.c).
    """

    def __init__(self) -> None:
        """Open nothing yet."""
        self._announce_socket: socket.socket | None = None
        """The packet socket for ARP announcements."""
        self._idle_sockets: defaultdict[tuple[Ip, int], list[socket.socket]] = defaultdict(list)
        """Idle sockets for reuse, by the probed IP address and the interface index."""
        self._recent_senders: defaultdict[int, dict[str, None]] = defaultdict(dict)
        """The senders of ARP packets and solicitations, by interface index; the latest is last."""

    def close(self) -> None:
        """Close all sockets."""
        for sockets in self._idle_sockets.values():
            for sock in sockets:
                sock.close()
        self._idle_sockets.clear()
        if self._announce_socket is not None:
            self._announce_socket.close()
            self._announce_socket = None

    def announce(self, address: Ip, index: int) -> None:
        """Announce once that an address is here. The caller repeats this, as messages may get lost.

        Raises:
            OSError: the interface is down, or this process lacks the privilege.
        """
        name = socket.if_indextoname(index)
        own_mac = _hardware_address(name)
        if own_mac is None:
            return  # Not Ethernet; for instance a tunnel, whose single neighbour never asks.

        if isinstance(address, IPv4Address):
            if self._announce_socket is None:
                self._announce_socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
            for operation in (_REQUEST, _REPLY):  # Some machines heed one, some the other.
                frame = _arp_frame(own_mac, address.packed, address.packed, operation)
                self._announce_socket.sendto(frame, (name, _ARP))
            return

        with _open_icmp_socket(index) as raw:
            raw.bind((str(address), 0, 0, index))
            message = struct.pack("!BBHI", _ADVERTISEMENT, 0, 0, _OVERRIDE) + address.packed
            message += struct.pack("!BB", _TARGET_LINK_LAYER_ADDRESS, 1) + own_mac
            raw.sendto(message, (_ALL_NODES, 0, 0, index))  # The kernel adds the checksum.

    async def probe(
        self, address: Ip, index: int, timeout_s: float = ANSWER_TIMEOUT_S
    ) -> NeighbourMachine | None:
        """Probe for `address` on the interface `index`, and wait for another machine's reaction.

        Return a machine that has the address, or else one that wants it, or else None.

        Raises:
            OSError: the interface is down or has no ARP, or this process lacks the privilege.
        """
        name = socket.if_indextoname(index)
        own_mac = _hardware_address(name)
        if own_mac is None or _is_arp_disabled(name):
            raise OSError(f"{name} does not support ARP")

        idle_sockets = self._idle_sockets[address, index]
        sock = idle_sockets.pop() if idle_sockets else _open_listening_socket(address, index, name)
        try:
            self._drain(sock, index)
            if isinstance(address, IPv4Address):
                # A probe has 0.0.0.0 as its sender, so that it changes no neighbour's cache.
                sock.send(_arp_frame(own_mac, bytes(4), address.packed, _REQUEST))
                return await _await_probe_result(sock, own_mac, timeout_s, address, _parse_arp)
            nonce = struct.pack("!BB", _NONCE, 1) + os.urandom(6)
            sock.sendto(
                _solicitation(own_mac, address) + nonce,
                (str(_solicited_node_group(address)), 0, 0, index),
            )
            return await _await_probe_result(sock, own_mac, timeout_s, address, _parse_icmp)
        except OSError:
            sock.close()  # The interface may be replaced soon.
            raise
        finally:
            if sock.fileno() >= 0:
                idle_sockets.append(sock)

    def was_claimed(self, address: Ip, index: int) -> bool:
        """Return whether another machine has announced `address` since the last call or probe.

        This sends nothing. It only reads the sockets of earlier probes, so it finds nothing before
        the first probe for that address.
        """
        parse = _parse_arp if isinstance(address, IPv4Address) else _parse_icmp
        for sock in self._idle_sockets[address, index]:
            with suppress(OSError):  # Everything has been read, or the interface is down.
                for _ in range(_QUEUED_MESSAGES_MAX):
                    message, _ = _receive(sock)
                    if message and (found := parse(message, address.packed)):
                        mac, has_address = found
                        if has_address and mac not in own_hardware_addresses():
                            return True
        return False

    def listen(self, address: IPv6Address, index: int) -> None:
        """Start to record the machines that solicit an IPv6 address, or add the newly queued ones.

        IPv4 needs no such call: ARP requests are broadcast, so those for any address are received.

        Raises:
            OSError: the interface is down, or this process lacks the privilege.
        """
        idle_sockets = self._idle_sockets[address, index]
        if not idle_sockets:
            idle_sockets.append(_open_discovery_socket(address, index))
        self._drain(idle_sockets[0], index)

    def recent_senders(self, index: int) -> list[str]:
        """Return the IPs that have sent ARP or solicitations on an interface, the latest first.

        Recording begins with the first probe on that interface.
        """
        return [*self._recent_senders[index]][::-1]

    async def resolve(
        self, hosts: Collection[str], index: int, own: IPv4Address | None, timeout_s: float
    ) -> dict[str, str]:
        """Resolve the neighbours `hosts`; return the MAC address of each one that answers.

        Args:
            hosts: the machines' IP addresses.
            index: the index of the interface.
            own: an address that only this machine has there, to send ARP requests from. Without a
                sender address a request looks like an ARP probe, so a machine that is just starting
                would give up its address. So if this is None, only IPv6 hosts are resolved.
            timeout_s: how long to wait.

        Raises:
            OSError: the interface is down, or this process lacks the privilege.
        """
        name = socket.if_indextoname(index)
        hardware_address = _hardware_address(name)
        if hardware_address is None or _is_arp_disabled(name):
            return {}

        targets = [ip_address(host) for host in hosts]
        deadline = trio.current_time() + timeout_s
        mac_by_ip = dict[str, str]()
        waiting: list[tuple[_BorrowedSocket, dict[bytes, str]]] = []
        try:
            # These sockets serve many addresses, so they are kept under the all-zero address.
            for unspecified in (IPv4Address(0), IPv6Address(0)):
                target_ips = {
                    ip.packed: str(ip) for ip in targets if ip.version == unspecified.version
                }
                if not target_ips or (own is None and unspecified.version == 4):
                    continue
                idle_sockets = self._idle_sockets[unspecified, index]
                sock = (
                    idle_sockets.pop()
                    if idle_sockets
                    else _open_listening_socket(unspecified, index, name)
                )
                waiting.append((_BorrowedSocket(sock, idle_sockets), target_ips))
                self._drain(sock, index)
                for packed in target_ips:
                    if own is not None and unspecified.version == 4:
                        sock.send(_arp_frame(hardware_address, own.packed, packed, _REQUEST))
                    else:
                        ip = IPv6Address(packed)
                        solicitation = _solicitation(hardware_address, ip)
                        sock.sendto(solicitation, (str(_solicited_node_group(ip)), 0, 0, index))

            # All requests are out, so the two IP versions share the time-out.
            for borrowed, target_ips in waiting:
                mac_by_ip |= await _collect_answers(borrowed.sock, target_ips, deadline)
        except OSError:
            for borrowed, _ in waiting:
                borrowed.sock.close()  # The interface may be replaced soon.
            raise
        finally:
            for borrowed, _ in waiting:
                if borrowed.sock.fileno() >= 0:
                    borrowed.idle_sockets.append(borrowed.sock)
        return mac_by_ip

    def _drain(self, sock: socket.socket, index: int) -> None:
        """Discard the messages that are queued in `sock`, but record their senders.

        Old messages must not be taken for answers to the next request.
        """
        # A packet socket remembers that its interface was down, even after that has come up again.
        # This clears that error. If the interface is still down, the next send fails.
        sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        recent_senders = self._recent_senders[index]
        for _ in range(_QUEUED_MESSAGES_MAX):
            try:
                _, sender = _receive(sock)
            except BlockingIOError:
                break
            if sender:
                keep_newest(recent_senders, sender, None, RECENT_SENDERS_MAX)


class _BorrowedSocket(NamedTuple):
    """A socket that is in use, and the list to give it back to."""

    sock: socket.socket
    idle_sockets: list[socket.socket]
    """The list of idle sockets to which `sock` returns after use."""


def _receive(sock: socket.socket) -> tuple[bytes, str]:
    """Return the next message, and the IP address of its sender.

    The address is empty for an ARP probe, and for an IPv6 message that is not a solicitation from a
    known address.

    The message is empty if it belongs to another network: the kernel also gives a packet socket the
    frames of VLANs, without their tags. It marks them as meant for another machine, or names the
    interface of that VLAN (packet(7)).

    Raises:
        BlockingIOError: no message has arrived.
    """
    message, sender = sock.recvfrom(_MESSAGE_BYTES_MAX)
    if sock.family != socket.AF_PACKET:
        is_solicitation = message[0] == _SOLICITATION and sender[0] != "::"
        return message, (sender[0].partition("%")[0] if is_solicitation else "")

    interface_name, _, packet_type = sender[:3]
    if packet_type == socket.PACKET_OTHERHOST or interface_name != sock.getsockname()[0]:
        return b"", ""
    if len(message) < _ARP_FRAME_BYTES:  # Virtual links do not pad a truncated frame.
        return b"", ""
    # The ARP header is at offset 14, and the sender's IP address at 28.
    has_sender_ip = message[14:20] == _ARP_HEAD and any(message[28:32])
    return message, str(IPv4Address(message[28:32])) if has_sender_ip else ""


def _open_listening_socket(address: Ip, index: int, name: str) -> socket.socket:
    if isinstance(address, IPv4Address):
        return _open_arp_socket(name)
    return _open_discovery_socket(address, index)


def _open_arp_socket(name: str) -> socket.socket:
    sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
    sock.setblocking(False)
    try:
        sock.bind((name, _ARP))
    except OSError:
        sock.close()
        raise
    return sock


def _open_discovery_socket(address: IPv6Address, index: int) -> socket.socket:
    """Open a socket that receives neighbour advertisements, and solicitations for `address`."""
    # The ICMPv6 filter has a bit for each of the 256 types of message, which blocks that type.
    blocked_types = (1 << 256) - 1 - (1 << _ADVERTISEMENT) - (1 << _SOLICITATION)
    filter_words = [blocked_types >> shift & 0xFFFF_FFFF for shift in range(0, 256, 32)]
    raw = _open_icmp_socket(index)
    raw.setblocking(False)
    try:
        # Otherwise it also receives from the neighbours on other interfaces, such as VLANs.
        name = os.fsencode(socket.if_indextoname(index))
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, name)
        raw.setsockopt(socket.IPPROTO_ICMPV6, _ICMP6_FILTER, struct.pack("=8I", *filter_words))
        membership = _solicited_node_group(address).packed + struct.pack("=I", index)
        raw.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, membership)
        raw.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_LOOP, 0)
    except OSError:
        raw.close()
        raise
    return raw


def _open_icmp_socket(index: int) -> socket.socket:
    """Open a raw ICMPv6 socket that multicasts on the interface `index`."""
    raw = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
    raw.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, _HOP_LIMIT)
    raw.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, index)
    return raw


def _solicited_node_group(address: IPv6Address) -> IPv6Address:
    """Return the multicast group that every machine with this address joins (RFC 4291, 2.7.1)."""
    return IPv6Address(int(IPv6Address("ff02::1:ff00:0")) | int(address) & 0xFF_FFFF)


async def _collect_answers(
    sock: socket.socket, target_ips: dict[bytes, str], deadline: float
) -> dict[str, str]:
    """Collect answers until the deadline; return the MAC address of each IP that has answered.

    `target_ips` maps the packed IP addresses that were requested to their text.
    """
    mac_by_ip: dict[str, str] = {}
    while len(mac_by_ip) < len(target_ips):
        try:
            message, _ = _receive(sock)
        except BlockingIOError:
            if trio.current_time() >= deadline:
                break
            with trio.move_on_at(deadline):
                await trio.lowlevel.wait_readable(sock)
            continue

        for packed, host in target_ips.items():
            is_arp = len(packed) == 4
            # Only a reply counts; the ARP operation is at offset 20.
            if not message or (is_arp and message[20:22] != struct.pack("!H", _REPLY)):
                continue
            parse = _parse_arp if is_arp else _parse_icmp
            answer = parse(message, packed)
            if answer is None:
                continue
            mac, has_address = answer
            if has_address and mac not in own_hardware_addresses():
                mac_by_ip[host] = mac.hex(":")
    return mac_by_ip


async def _await_probe_result(
    sock: socket.socket, own_mac: bytes, timeout_s: float, address: Ip, parse: _Parser
) -> NeighbourMachine | None:
    """Return the first machine that has `address`; if there is none, the last one that wants it."""
    deadline = trio.current_time() + timeout_s
    last_prober = None
    while True:
        try:
            message, _ = _receive(sock)
        except BlockingIOError:
            # An answer may have arrived while this process was stalled, so it is read before the
            # time-out is checked.
            if trio.current_time() >= deadline:
                return last_prober
            with trio.move_on_at(deadline):
                await trio.lowlevel.wait_readable(sock)
            continue

        found = parse(message, address.packed) if message else None
        if found is None:
            continue
        mac, has_address = found
        if mac not in own_hardware_addresses():
            other = NeighbourMachine(mac.hex(":"), has_address, mac < own_mac)
            if other.has_address:
                return other
            last_prober = other


def _solicitation(own_mac: bytes, address: IPv6Address) -> bytes:
    message = struct.pack("!BBHI", _SOLICITATION, 0, 0, 0) + address.packed
    return message + struct.pack("!BB", _SOURCE_LINK_LAYER_ADDRESS, 1) + own_mac


def _arp_frame(own_mac: bytes, sender_ip: bytes, target_ip: bytes, operation: int) -> bytes:
    """Return a broadcast Ethernet frame with an ARP packet; the IP addresses are packed."""
    ethernet_header = _BROADCAST + own_mac + struct.pack("!H", _ARP)
    arp_header = _ARP_HEAD + struct.pack("!H", operation)
    target_mac = _BROADCAST if operation == _REPLY else bytes(6)
    return ethernet_header + arp_header + own_mac + sender_ip + target_mac + target_ip


def _parse_arp(frame: bytes, address: bytes) -> tuple[bytes, bool] | None:
    """Return the sender's MAC address, and whether it has `address` or only probes for it.

    A machine that sends from the address has it, even if the frame is a request. Return None if the
    frame is about something else.
    """
    # Offsets: 14 ARP header, 20 operation, 22 sender's MAC, 28 sender's IP, 38 target IP.
    is_arp = frame[14:20] == _ARP_HEAD
    sender_ip = frame[28:32]
    target_ip = frame[38:42]
    is_probe = (sender_ip, target_ip) == (bytes(4), address)
    if not is_arp or (sender_ip != address and not is_probe):
        return None
    return frame[22:28], sender_ip == address


def _parse_icmp(message: bytes, address: bytes) -> tuple[bytes, bool] | None:
    """Return the sender's MAC address, and whether it has `address` or only probes for it.

    Return None unless the ICMPv6 message is an advertisement or a probe for that address.
    """
    # Offsets: 8 target IP, 24 link-layer option, 26 its MAC, 32 the nonce option of a probe.
    has_address = message[0] == _ADVERTISEMENT
    option = _TARGET_LINK_LAYER_ADDRESS if has_address else _SOURCE_LINK_LAYER_ADDRESS
    is_probe = message[32:34] == bytes((_NONCE, 1))
    if (
        message[8:24] != address
        or message[24:26] != bytes((option, 1))
        or not (has_address or is_probe)
    ):
        return None
    return message[26:32], has_address


def own_hardware_addresses() -> list[bytes]:
    """Return the MAC addresses of all of this machine's interfaces.

    Each interface may answer for the addresses of the others, so none of them is another machine.
    """
    macs = []
    for _, name in socket.if_nameindex():
        try:
            if mac := _hardware_address(name):
                macs.append(mac)
        except OSError as error:
            # The interface may have been removed meanwhile, as when a container ends.
            if error.errno != errno.ENODEV:
                raise
    return macs


def _hardware_address(name: str) -> bytes | None:
    """Return the hardware address of an interface; None if it is not Ethernet."""
    kind, address = _interface_ioctl(_SIOCGIFHWADDR, name)
    return address[:6] if kind == _ETHERNET else None


def _is_arp_disabled(name: str) -> bool:
    return bool(_interface_ioctl(_SIOCGIFFLAGS, name)[0] & _NOARP)


def _interface_ioctl(command: int, name: str) -> tuple[int, bytes]:
    """Run an ioctl on the interface `name`; return the number and the bytes of the result."""
    request = _IFREQ.pack(os.fsencode(name), 0, b"")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        _, number, payload = _IFREQ.unpack(fcntl.ioctl(any_socket, command, request))
    return number, payload
