"""The keys in the first bytes of MQTT and RDP clients."""

import pytest

from meshlb.core.protocols.first_bytes import (
    FIRST_BYTES_MAX,
    FoundKey,
    NoKey,
    find_key,
    read_mqtt_client_id,
    read_rdp_user,
)
from tests.fakes.first_packets import mqtt_connect, rdp_request, user_property

READERS = (read_mqtt_client_id, read_rdp_user)
RDP_EXAMPLE = bytes.fromhex("0300002c27e00000000000") + b"Cookie: mstshash=eltons\r\n"
"""The start of the example in section 4.1.1 of MS-RDPBCGR."""

FREERDP = {
    "/u:ann /sec:nla": (
        b"\x03\0\0\x29\x24\xe0\0\0\0\0\0Cookie: mstshash=ann\r\n\x01\0\x08\0\x03\0\0\0",
        b"ann",
    ),
    "/u:ann /sec:rdp": (b"\x03\0\0\x21\x1c\xe0\0\0\0\0\0Cookie: mstshash=ann\r\n", b"ann"),
    "/u:ann@corp.example": (
        b"\x03\0\0\x36\x31\xe0\0\0\0\0\0Cookie: mstshash=ann@corp.example\r\n"
        b"\x01\0\x08\0\x03\0\0\0",
        b"ann@corp.example",
    ),
    "/u:annabelle.featherstonehaugh /d:engineering": (
        b"\x03\0\0\x41\x3c\xe0\0\0\0\0\0Cookie: mstshash=annabelle.featherstonehaugh\r\n"
        b"\x01\0\x08\0\x03\0\0\0",
        b"annabelle.featherstonehaugh",
    ),
    "/u:jürgen": (
        b"\x03\0\0\x2d\x28\xe0\0\0\0\0\0Cookie: mstshash=j\xc3\xbcrgen\r\n\x01\0\x08\0\x03\0\0\0",
        "jürgen".encode(),
    ),
}
"""The first packets that xfreerdp 2.11.7 has sent with these options, and their keys.

It sent the first of them also without `/sec`, and for `/u:ann /d:corp` and `/u:corp\\ann`.
"""

WITH_KEY = {
    **FREERDP,
    "MQTT 3.1": (mqtt_connect("meter-7", 3), b"meter-7"),
    "MQTT 3.1.1": (mqtt_connect("meter-7", 4), b"meter-7"),
    "MQTT 5": (mqtt_connect("zähler", 5), "zähler".encode()),
    "MQTT 5 without properties": (mqtt_connect("m", 5, properties=b""), b"m"),
    "long properties": (mqtt_connect("meter-7", 5, properties=user_property(300)), b"meter-7"),
    "a password": (mqtt_connect("meter-7", password=b"p" * 200), b"meter-7"),
    "a mosquitto bridge": (mqtt_connect("site-2", 0x84), b"site-2"),
    "RDP": (rdp_request("CORP\\ann"), b"CORP\\ann"),
    "RDP in other letters": (rdp_request(line="cookie: MSTSHASH=Ann"), b"Ann"),
    "the example of RDP": (RDP_EXAMPLE, b"eltons"),
}
WITHOUT_KEY = {
    "an empty id": mqtt_connect("", password=b"secret"),
    "an empty id in MQTT 5": mqtt_connect("", 5),
    "a later MQTT": mqtt_connect("meter-7", 6),
    "a length of five bytes": b"\x10\xff\xff\xff\xff",
    "an id beyond its packet": b"\x10\x0d\x00\x04MQTT\x04\x00\x00\x00\x00\x05abcde",
    "properties beyond their packet": b"\x10\x0d\x00\x04MQTT\x05\x00\x00\x00\x7f",
    "RDP without a name": rdp_request(),
    "RDP without negotiation": bytes.fromhex("0300000b06e00000000000"),
    "an empty name": rdp_request(line="Cookie: mstshash="),
    "a server's routing token": rdp_request(line="Cookie: msts=3640205228.15629.0000"),
    "a farm's routing token": rdp_request(line="tsv://MS Terminal Services Plugin.1.Desktops"),
    "a line that ends beyond its packet": rdp_request("ann").replace(b"\r\n", b"..") + b"\r\n",
    "another TPDU": rdp_request("ann").replace(b"\xe0", b"\xf0"),
}


@pytest.mark.parametrize(("packet", "key"), WITH_KEY.values(), ids=WITH_KEY)
def test_a_key_is_found_as_soon_as_it_is_complete(packet: bytes, key: bytes) -> None:
    is_mqtt = packet.startswith(b"\x10")
    reader = read_mqtt_client_id if is_mqtt else read_rdp_user
    needed = packet.rindex(key) + len(key) + (0 if is_mqtt else len(b"\r\n"))
    answers = [find_key(READERS, packet[:size]) for size in range(len(packet) + 1)]
    assert set(answers[:needed]) == {NoKey.YET}
    assert set(answers[needed:]) == {FoundKey(reader, key)}


@pytest.mark.parametrize("sent", WITHOUT_KEY.values(), ids=WITHOUT_KEY)
def test_a_client_without_a_key_is_not_kept_waiting(sent: bytes) -> None:
    assert find_key(READERS, sent) is NoKey.NONE


@pytest.mark.parametrize("sent", [b"\x16", b"G", b"\x30", b"\x10\x20\x00\x04AM", b"\x03\x01"])
def test_another_protocol_is_told_from_a_missing_name(sent: bytes) -> None:
    assert find_key(READERS, sent) is NoKey.OTHER_PROTOCOL


def test_the_packets_of_other_tests_are_those_of_freerdp() -> None:
    packet, _ = FREERDP["/u:ann /sec:nla"]
    assert rdp_request("ann") == packet


def test_a_key_has_to_end_within_the_limit() -> None:
    def packet(size_bytes: int) -> bytes:
        return mqtt_connect("meter-7", 5, properties=user_property(size_bytes))

    fitting = FIRST_BYTES_MAX - (len(packet(1_000)) - 1_000)
    assert len(packet(fitting)) == FIRST_BYTES_MAX
    assert find_key(READERS, packet(fitting)) == (read_mqtt_client_id, b"meter-7")
    assert find_key(READERS, packet(fitting + 1)) is NoKey.TOO_FAR


def test_a_password_beyond_the_limit_does_not_hide_the_key() -> None:
    packet = mqtt_connect("meter-7", password=b"p" * 2 * FIRST_BYTES_MAX)
    assert find_key(READERS, packet) == (read_mqtt_client_id, b"meter-7")
