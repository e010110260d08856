import msgpack
import pytest

from meshlb.core.configuration.acme_schedule import CertificatePair, IssuedCertificates
from meshlb.core.configuration.acme_schedule import ChallengeResponse as Question
from meshlb.errors import WorkerError
from meshlb.model import BackendName, BackendState, KeySource, PoolName
from meshlb.upstream.backend import EndpointState
from meshlb.wire.topics import pack
from meshlb.workers import messages
from meshlb.workers.messages import (
    BackendSnapshot,
    BackendStates,
    Certificates,
    Claim,
    ClaimResult,
    CreateUnclaimed,
    Message,
    Reload,
    StartAccepting,
    Touch,
    decode,
    encode,
)
from tests.fakes.pins import a_key, a_pin, a_proposal

S1 = PoolName("app"), BackendName("s1")
SEEN = BackendSnapshot(
    S1, True, BackendState.DRAINING, (EndpointState("10.0.0.1", 5, False, True),)
)
PAIR = CertificatePair(b"chain", b"key")


@pytest.mark.parametrize(
    "message",
    [
        StartAccepting(),
        Touch(a_key(), S1[1], 3, 60.0),
        ClaimResult(7, a_pin("", by=KeySource.COOKIE, epoch=9), ""),
        ClaimResult(7, a_pin(ends_at=5.5), ""),
        ClaimResult(7, None, "the cluster did not agree"),
        Claim(1, a_proposal(a_key())),
        Claim(1, a_proposal(a_key(), max_age_s=9.0, moved_from="s2", moved_from_epoch=4)),
        CreateUnclaimed(a_proposal(a_key()), None),
        BackendStates(4, (SEEN, SEEN._replace(endpoints=()))),
        Reload(5, b"a pickle", {S1: 0, (PoolName("b"), S1[1]): 1}, ("web",), (SEEN,)),
        Certificates(
            IssuedCertificates({b"id": (PAIR,)}, {"a.example": (Question("print", b"d"),)})
        ),
    ],
)
def test_a_message_is_read_as_it_was_written(message: Message) -> None:
    assert decode(encode(message) + encode(StartAccepting())) == [message, StartAccepting()]


def a_touch(*fields: object) -> bytes:
    return pack((messages._TYPE_NUMBERS[Touch], fields))


@pytest.mark.parametrize(
    "batch",
    [
        b"\xc1",
        *map(msgpack.packb, (5, [], [99], ["x"], [0])),
        a_touch(b"k"),
        a_touch(b"short", "s1", 3, 60.0),
        a_touch("text" * 4, "s1", 3, 60.0),
        a_touch(a_key(), 5, 3, 60.0),
        a_touch(a_key(), "s1", -1, 60.0),
        a_touch(a_key(), "s1", 1.5, 60.0),
        a_touch(a_key(), "s1", 3, "x"),
        a_touch(a_key(), "s1", 3, None),
        encode(StartAccepting())[:-1] + b"\xff\xff",
    ],
)
def test_a_malformed_batch_is_a_worker_error(batch: bytes) -> None:
    with pytest.raises(WorkerError):
        decode(batch)


def test_one_command_closes_the_tunnels_of_any_number_of_sessions():
    command = messages.CloseTunnels(S1, 0, (a_key(1),) * 50_000)
    assert decode(encode(command)) == [command]
