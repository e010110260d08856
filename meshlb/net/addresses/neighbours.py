"""Asks and tells the neighbours on a network interface which machine has an address.

Announcements say that an address is here from now on: neighbours that have sent to it before would
go on sending to another machine for up to some minutes. Probes ask whether another machine has an
address, or is about to take it, while this one may have it too. And some neighbours are asked for
their own addresses, to see whether they are reachable.

IPv4: an ARP announcement and an ARP probe (RFC 5227, 2.3 and 2.1.1). IPv6: an unsolicited neighbour
advertisement (RFC 4861, 7.2.6), and a neighbour solicitation (7.2.2) with a nonce (RFC 7527, 4.1),
which tells it from the solicitations of clients that look for the address. Takes CAP_NET_RAW.
"""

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

ANSWER_S: Final = 1.0
"""The default time that neighbours have to answer, for checks that are not urgent."""

HEARD_MAX: Final = 16
"""How many machines that were heard on an interface are remembered until they are probed.

A few of them are enough to see whether anybody is there.
"""

_UNREAD_MAX: Final = 1_000
"""How many old messages are read before a question is sent. A socket has room for fewer."""

_ETHERNET: Final = 1
_ARP: Final = 0x0806
_ARP_FRAME_BYTES: Final = 42
_ARP_HEAD: Final = struct.pack("!HHBB", _ETHERNET, 0x0800, 6, 4)
_BROADCAST: Final = b"\xff" * 6
_REQUEST, _REPLY = 1, 2

_SOLICITATION, _ADVERTISEMENT = 135, 136
_OVERRIDE: Final = 0x2000_0000
_SOURCE_LINK_LAYER_ADDRESS, _TARGET_LINK_LAYER_ADDRESS, _NONCE = 1, 2, 14
_HOPS: Final = 255
"""Neighbours ignore messages that have passed a router, which lowers the hop limit from 255."""
_ALL_NODES: Final = "ff02::1"
_ICMP6_FILTER: Final = 1
_MESSAGE_BYTES_MAX: Final = 2_048

_SIOCGIFFLAGS, _SIOCGIFHWADDR = 0x8913, 0x8927
_INTERFACE: Final = struct.Struct("16sH14s")
"""The name of an interface; then its flags, or the type of its hardware address and that
address."""
_NOARP: Final = 0x80
"""The interface uses neither ARP nor neighbour discovery (netdevice(7))."""

Ip = IPv4Address | IPv6Address


class NeighbourMachine(NamedTuple):
    """Another machine that has an address, or is about to take it."""

    hardware_address: str
    has_it: bool
    """False: it only sends probes for the address, as a machine does that is about to take it."""
    is_first: bool
    """Whether its hardware address is lower than that of the interface here."""


_Read = Callable[[bytes, bytes], tuple[bytes, bool] | None]
"""Returns the hardware address of a machine that has an address or wants it, and whether it has it;
None if the message is about something else."""


class Neighbours:
    """The neighbours on all interfaces in this network namespace.

    Its sockets stay open: closing a packet socket may take the kernel a tenth of a second, and
    block all other tasks for that time (`synchronize_net` in net/packet/af_packet.c).
    """

    def __init__(self) -> None:
        """Open nothing yet."""
        self._sender: socket.socket | None = None
        self._listening: defaultdict[tuple[Ip, int], list[socket.socket]] = defaultdict(list)
        """Idle sockets for reuse, by the probed IP address and the interface index."""
        self._heard: defaultdict[int, dict[str, None]] = defaultdict(dict)
        """The machines that have sent requests on each interface, the latest one last."""

    def close(self) -> None:
        """Close all sockets."""
        for sockets in self._listening.values():
            for each in sockets:
                each.close()
        self._listening.clear()
        if self._sender is not None:
            self._sender.close()
            self._sender = None

    def announce(self, address: Ip, index: int) -> None:
        """Announce once that an address is here; repeat it, as messages may get lost.

        Raises:
            OSError: the interface is down, or this process lacks the privilege.
        """
        name = socket.if_indextoname(index)
        own = _hardware_address(name)
        if own is None:
            return  # For instance a tunnel, which has a single neighbour that never asks.
        if isinstance(address, IPv4Address):
            if self._sender is None:
                self._sender = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
            for operation in (_REQUEST, _REPLY):  # Some machines heed one, some the other.
                frame = _arp(own, address.packed, address.packed, operation)
                self._sender.sendto(frame, (name, _ARP))
            return
        with _raw(index) as raw:
            raw.bind((str(address), 0, 0, index))
            message = struct.pack("!BBHI", _ADVERTISEMENT, 0, 0, _OVERRIDE) + address.packed
            message += struct.pack("!BB", _TARGET_LINK_LAYER_ADDRESS, 1) + own
            raw.sendto(message, (_ALL_NODES, 0, 0, index))  # The kernel adds the checksum.

    async def other_with(
        self, address: Ip, index: int, answer_s: float = ANSWER_S
    ) -> NeighbourMachine | None:
        """Return another machine that has `address`, or else one that wants it, or else None.

        Raises:
            OSError: the interface is down or has no ARP, or this process lacks the privilege.
        """
        name = socket.if_indextoname(index)
        own = _hardware_address(name)
        if own is None or _speaks_no_arp(name):
            raise OSError(f"{name} does not support ARP")
        free = self._listening[address, index]
        sock = free.pop() if free else _listening(address, index, name)
        try:
            self._read_unread(sock, index)
            if isinstance(address, IPv4Address):
                sock.send(_arp(own, bytes(4), address.packed, _REQUEST))
                return await _first(sock, own, answer_s, address, _read_arp)
            nonce = struct.pack("!BB", _NONCE, 1) + os.urandom(6)
            sock.sendto(_solicitation(own, address) + nonce, (str(_group(address)), 0, 0, index))
            return await _first(sock, own, answer_s, address, _read_icmp)
        except OSError:
            sock.close()  # The interface may be replaced soon.
            raise
        finally:
            if sock.fileno() >= 0:
                free.append(sock)

    def was_claimed(self, address: Ip, index: int) -> bool:
        """Return whether another machine has announced `address` since the last call or probe.

        This sends nothing, and hears nothing before the first probe for that address.
        """
        read = _read_arp if isinstance(address, IPv4Address) else _read_icmp
        for sock in self._listening[address, index]:
            with suppress(OSError):  # Everything has been read, or the interface is down.
                for _ in range(_UNREAD_MAX):
                    message, _ = _receive(sock)
                    if message and (found := read(message, address.packed)):
                        mac, has_it = found
                        if has_it and mac not in own_hardware_addresses():
                            return True
        return False

    def listen(self, address: IPv6Address, index: int) -> None:
        """Record the machines that look for an address from now on, and those that already have.

        With IPv4, every machine that looks for any address is heard.

        Raises:
            OSError: the interface is down, or this process lacks the privilege.
        """
        free = self._listening[address, index]
        if not free:
            free.append(_listening_to_icmp(address, index))
        self._read_unread(free[0], index)

    def heard(self, index: int) -> list[str]:
        """Return the machines that were heard on an interface, the latest one first.

        Recording begins with the first probe on that interface.
        """
        return [*self._heard[index]][::-1]

    async def answering(
        self, hosts: Collection[str], index: int, own: IPv4Address | None, answer_s: float
    ) -> dict[str, str]:
        """Ask machines for their own addresses; return the hardware address of each that answers.

        Args:
            hosts: the machines' IP addresses.
            index: the interface.
            own: an address that only this machine has there. A question without a sender address
                looks like an ARP probe, so a machine that is just starting would give up its
                address. Without `own`, only IPv6 is asked.
            answer_s: how long to wait.

        Raises:
            OSError: the interface is down, or this process lacks the privilege.
        """
        name = socket.if_indextoname(index)
        hardware_address = _hardware_address(name)
        if hardware_address is None or _speaks_no_arp(name):
            return {}
        asked = [ip_address(host) for host in hosts]
        ends_at = trio.current_time() + answer_s
        found = dict[str, str]()
        waiting: list[tuple[_Listener, dict[bytes, str]]] = []
        try:
            # These sockets serve many addresses, so they are kept under the all-zero address.
            for nobody in (IPv4Address(0), IPv6Address(0)):
                wanted = {ip.packed: str(ip) for ip in asked if ip.version == nobody.version}
                if not wanted or (own is None and nobody.version == 4):
                    continue
                free = self._listening[nobody, index]
                sock = free.pop() if free else _listening(nobody, index, name)
                waiting.append((_Listener(sock, free), wanted))
                self._read_unread(sock, index)
                for packed in wanted:
                    if own is not None and nobody.version == 4:
                        sock.send(_arp(hardware_address, own.packed, packed, _REQUEST))
                    else:
                        ip = IPv6Address(packed)
                        question = _solicitation(hardware_address, ip)
                        sock.sendto(question, (str(_group(ip)), 0, 0, index))
            for listener, wanted in waiting:
                found |= await _answers(listener.sock, wanted, ends_at)
        except OSError:
            for listener, _ in waiting:
                listener.sock.close()  # The interface may be replaced soon.
            raise
        finally:
            for listener, _ in waiting:
                if listener.sock.fileno() >= 0:
                    listener.free.append(listener.sock)
        return found

    def _read_unread(self, sock: socket.socket, index: int) -> None:
        """Read what has arrived since the last question, as it does not answer the next one."""
        heard = self._heard[index]
        for _ in range(_UNREAD_MAX):
            try:
                _, sender = _receive(sock)
            except BlockingIOError:
                break
            if sender:
                keep_newest(heard, sender, None, HEARD_MAX)


class _Listener(NamedTuple):
    sock: socket.socket
    free: list[socket.socket]
    """The list of idle sockets to which `sock` returns after use."""


def _receive(sock: socket.socket) -> tuple[bytes, str]:
    """Return the next message, and the IP address of its sender if it is a request.

    The message is empty if it belongs to another network: the kernel also gives a packet socket the
    frames of VLANs, without their tags. It marks them as meant for another machine, or names the
    interface of that VLAN (packet(7)).

    Raises:
        BlockingIOError: no message has arrived.
    """
    message, sender = sock.recvfrom(_MESSAGE_BYTES_MAX)
    if sock.family != socket.AF_PACKET:
        is_question = message[0] == _SOLICITATION and sender[0] != "::"
        return message, sender[0].partition("%")[0] if is_question else ""
    name, _, kind = sender[:3]
    if kind == socket.PACKET_OTHERHOST or name != sock.getsockname()[0]:
        return b"", ""
    if len(message) < _ARP_FRAME_BYTES:  # Virtual links do not pad a truncated frame.
        return b"", ""
    is_from_somebody = message[14:20] == _ARP_HEAD and any(message[28:32])
    return message, str(IPv4Address(message[28:32])) if is_from_somebody else ""


def _listening(address: Ip, index: int, name: str) -> socket.socket:
    if isinstance(address, IPv4Address):
        return _listening_to_arp(name)
    return _listening_to_icmp(address, index)


def _listening_to_arp(name: str) -> socket.socket:
    link = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
    link.setblocking(False)
    try:
        link.bind((name, _ARP))
    except OSError:
        link.close()
        raise
    return link


def _listening_to_icmp(address: IPv6Address, index: int) -> socket.socket:
    # Each bit that is set blocks a type of message.
    kinds = (1 << 256) - 1 - (1 << _ADVERTISEMENT) - (1 << _SOLICITATION)
    words = [kinds >> shift & 0xFFFF_FFFF for shift in range(0, 256, 32)]
    raw = _raw(index)
    raw.setblocking(False)
    try:
        # Otherwise it also receives from the neighbours on other interfaces, such as VLANs.
        name = os.fsencode(socket.if_indextoname(index))
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, name)
        raw.setsockopt(socket.IPPROTO_ICMPV6, _ICMP6_FILTER, struct.pack("=8I", *words))
        member = _group(address).packed + struct.pack("=I", index)
        raw.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, member)
        raw.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_LOOP, 0)
    except OSError:
        raw.close()
        raise
    return raw


def _raw(index: int) -> socket.socket:
    raw = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
    raw.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, _HOPS)
    raw.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, index)
    return raw


def _group(address: IPv6Address) -> IPv6Address:
    """Return the multicast group that every machine with this address joins (RFC 4291, 2.7.1)."""
    return IPv6Address(int(IPv6Address("ff02::1:ff00:0")) | int(address) & 0xFF_FFFF)


async def _answers(sock: socket.socket, wanted: dict[bytes, str], ends_at: float) -> dict[str, str]:
    """Return the hardware addresses of the machines that answer for `wanted`, by IP address."""
    found: dict[str, str] = {}
    while len(found) < len(wanted):
        try:
            message, _ = _receive(sock)
        except BlockingIOError:
            if trio.current_time() >= ends_at:
                break
            with trio.move_on_at(ends_at):
                await trio.lowlevel.wait_readable(sock)
            continue
        for packed, host in wanted.items():
            is_arp = len(packed) == 4
            if not message or (is_arp and message[20:22] != struct.pack("!H", _REPLY)):
                continue
            answer = (_read_arp if is_arp else _read_icmp)(message, packed)
            if answer is not None and answer[1] and answer[0] not in own_hardware_addresses():
                found[host] = answer[0].hex(":")
    return found


async def _first(
    sock: socket.socket, own: bytes, answer_s: float, address: Ip, read: _Read
) -> NeighbourMachine | None:
    """Return the first machine that has `address`; if there is none, the last one that wants it."""
    ends_at = trio.current_time() + answer_s
    asking = None
    while True:
        try:
            said, _ = _receive(sock)
        except BlockingIOError:
            # An answer may have arrived while this process was stalled, so it is read before the
            # time-out is checked.
            if trio.current_time() >= ends_at:
                return asking
            with trio.move_on_at(ends_at):
                await trio.lowlevel.wait_readable(sock)
            continue
        found = read(said, address.packed) if said else None
        if found is not None and found[0] not in own_hardware_addresses():
            other = NeighbourMachine(found[0].hex(":"), found[1], found[0] < own)
            if other.has_it:
                return other
            asking = other


def _solicitation(own: bytes, address: IPv6Address) -> bytes:
    message = struct.pack("!BBHI", _SOLICITATION, 0, 0, 0) + address.packed
    return message + struct.pack("!BB", _SOURCE_LINK_LAYER_ADDRESS, 1) + own


def _arp(own: bytes, sender: bytes, target: bytes, operation: int) -> bytes:
    frame = _BROADCAST + own + struct.pack("!H", _ARP) + _ARP_HEAD + struct.pack("!H", operation)
    return frame + own + sender + (_BROADCAST if operation == _REPLY else bytes(6)) + target


def _read_arp(frame: bytes, address: bytes) -> tuple[bytes, bool] | None:
    """Parse an ARP frame; the machine that sends from the address has it, even in a request."""
    # Offsets: 14 ARP header, 20 operation, 22 sender's MAC, 28 sender's IP, 38 target IP.
    is_arp = frame[14:20] == _ARP_HEAD
    sender = frame[28:32]
    sought = frame[38:42]
    if not is_arp or (sender != address and (sender, sought) != (bytes(4), address)):
        return None
    return frame[22:28], sender == address


def _read_icmp(said: bytes, address: bytes) -> tuple[bytes, bool] | None:
    # Offsets: 8 target IP, 24 link-layer option, 26 its MAC, 32 the nonce option of a probe.
    has_it = said[0] == _ADVERTISEMENT
    option = _TARGET_LINK_LAYER_ADDRESS if has_it else _SOURCE_LINK_LAYER_ADDRESS
    wants_it = said[32:34] == bytes((_NONCE, 1))
    if said[8:24] != address or said[24:26] != bytes((option, 1)) or not (has_it or wants_it):
        return None
    return said[26:32], has_it


def own_hardware_addresses() -> list[bytes]:
    """Return this machine's hardware addresses: each interface may answer for all the others."""
    return [mac for _, name in socket.if_nameindex() if (mac := _hardware_address(name))]


def _hardware_address(name: str) -> bytes | None:
    """Return the hardware address of an interface; None if it is not Ethernet."""
    kind, address = _ask_kernel(_SIOCGIFHWADDR, name)
    return address[:6] if kind == _ETHERNET else None


def _speaks_no_arp(name: str) -> bool:
    return bool(_ask_kernel(_SIOCGIFFLAGS, name)[0] & _NOARP)


def _ask_kernel(what: int, name: str) -> tuple[int, bytes]:
    asked = _INTERFACE.pack(os.fsencode(name), 0, b"")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        _, number, rest = _INTERFACE.unpack(fcntl.ioctl(any_socket, what, asked))
    return number, rest
