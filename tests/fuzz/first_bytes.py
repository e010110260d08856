"""Any first bytes of a TCP client: its key does not depend on how the network divides them.

Input: the bytes. They also serve as the id and the password of a well-formed packet.
"""

from collections.abc import Iterator, Sequence

from meshlb.core.protocols.first_bytes import KeyReader, NoKey, read_mqtt_client_id, read_rdp_user
from tests.fakes.first_packets import mqtt_connect, rdp_request, user_property

WORDS = ("\x10", "\0\4MQTT", "\0\6MQIsdp", "\3\0", "\xe0", "Cookie: mstshash=", "\r\n")


def check(
    given: bytes, readers: Sequence[KeyReader] = (read_mqtt_client_id, read_rdp_user)
) -> None:
    """Raise if a reader fails, changes its answer, or returns anything but the client's name."""
    for reader in readers:
        answers = [reader(given[:size]) for size in range(len(given) + 1)]
        waited = answers.count(NoKey.YET)
        assert set(answers[:waited]) == {NoKey.YET}
        assert len(set(answers[waited:])) <= 1
        if isinstance(key := answers[-1], bytes):
            assert key
            assert given[:waited].endswith((key, key + b"\r\n"))

    client_id = given[:40].decode("latin-1")
    for level in (3, 4, 5):
        packet = mqtt_connect(client_id, level, password=given, properties=given[40:])
        assert read_mqtt_client_id(packet) == (client_id.encode() or NoKey.NONE)


def seeds() -> Iterator[bytes]:
    for level in (3, 4, 5):
        yield mqtt_connect("meter-7", level, password=b"secret")
        yield mqtt_connect("", level)
    yield mqtt_connect("meter-7", 5, properties=user_property(200))
    yield rdp_request("ann")
    yield rdp_request()
    yield rdp_request(line="Cookie: msts=3640205228.15629.0000")
    yield b"GET / HTTP/1.1\r\n\r\n"
