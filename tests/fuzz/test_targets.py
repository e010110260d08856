"""The targets of the fuzzer run on their seeds and on what a little change makes of them.

So they do not rot where atheris is not installed; and each notices a fault that is put before it.
"""

import dataclasses
import importlib
import random
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import pytest

from meshlb.core.pins.replica import Replica
from meshlb.core.protocols.first_bytes import NoKey, read_rdp_user
from meshlb.core.protocols.tls.certificate_names import read_names
from meshlb.errors import WireError
from meshlb.foreign_syntax.source import SourceKind
from meshlb.migration.convert import Conversion
from meshlb.model import BootId
from meshlb.nameserver.messages import DnsOutcome, answer
from meshlb.redis.clients.client import ClientState
from meshlb.redis.protocol.replies import Reply
from meshlb.wire import codec as wire_codec
from meshlb.wire.messages import Message, PinRecord
from meshlb.wire.seal import DatagramError, OpenedDatagram
from tests.fakes.swim import membership
from tests.fuzz import (
    certificates,
    codec,
    fast_path,
    first_bytes,
    http,
    imports,
    members,
    merges,
    names,
    pins,
    redis,
    scripts,
    sealing,
    turns,
)
from tests.fuzz.__main__ import TARGETS, escaped, found
from tests.fuzz.reader import Reader

CHANGES_PER_SEED = 4


def inputs(target: ModuleType) -> Iterator[bytes]:
    rng = random.Random(7)
    for seed in target.seeds():
        yield seed
        for _ in range(CHANGES_PER_SEED):
            given = bytearray(seed)
            at = rng.randrange(len(given) + 1)
            given[at : at + rng.randrange(3)] = rng.randbytes(rng.randrange(4))
            yield bytes(given)


@pytest.mark.parametrize("name", TARGETS)
def test_what_the_fuzzer_has_found_once_is_no_fault_any_more(name: str) -> None:
    target = importlib.import_module(f"tests.fuzz.{name}")
    for given in found(name):
        target.check(given)


@pytest.mark.parametrize("name", TARGETS)
def test_a_target_finds_nothing_in_its_seeds_and_their_neighbours(name: str) -> None:
    target = importlib.import_module(f"tests.fuzz.{name}")
    tried = 0
    for given in inputs(target):
        target.check(given)
        tried += 1
    assert tried > 10 * CHANGES_PER_SEED
    assert all(escaped(word) for word in getattr(target, "WORDS", ()))


def finds_a_fault(target: ModuleType, fault: object) -> bool:
    for given in inputs(target):
        try:
            target.check(given, fault)
        except AttributeError, TypeError, NameError:
            raise  # The planted bug or the target no longer fits the source.
        except Exception:
            return True
    return False


def test_the_target_of_certificates_notices_names_that_are_left_out() -> None:
    assert finds_a_fault(certificates, lambda der: read_names(der)._replace(alt_names=[]))


def test_the_target_of_the_codec_notices_a_reader_that_is_too_lenient() -> None:
    def lenient(encoded: bytes) -> tuple[Message, ...]:
        try:
            return wire_codec.decode(encoded)
        except WireError:
            return ()

    assert finds_a_fault(codec, lenient)


def test_the_target_of_the_fast_path_notices_a_request_that_is_not_all_read() -> None:
    def hasty(
        head: bytes, cookie: bytes
    ) -> tuple[bytes, bytes, bytes, bytes, bool, bool, int, bool]:
        return head[: head.index(b"Cookie")], b"app.test", b"0123-abc", b"", True, False, 0, False

    assert finds_a_fault(fast_path, hasty)


def test_the_target_of_first_bytes_notices_a_key_that_is_cut_off() -> None:
    def hasty(received: bytes) -> bytes | NoKey:
        return read_rdp_user(received + b"\r\n") if len(received) > 28 else NoKey.YET

    assert finds_a_fault(first_bytes, [hasty])


def test_the_target_of_http_notices_a_reader_that_takes_what_others_refuse() -> None:
    def lenient(stream: bytes) -> http.Reading | None:
        read = http.our_request(stream) or http.our_response(stream)
        return read or http.our_request(stream.replace(b"+5", b"5").replace(b"\n\n", b"\r\n"))

    assert finds_a_fault(http, lenient)


def test_the_target_of_imports_notices_text_that_does_not_stay_text() -> None:
    def careless(text: str, kind: SourceKind) -> Conversion | str:
        read = imports.imported(text, kind)
        if isinstance(read, str):
            return read
        return dataclasses.replace(read, text=f"# {text}\n{read.text}")

    assert finds_a_fault(imports, careless)


def test_the_target_of_members_notices_an_incarnation_that_falls() -> None:
    class Forgetful(members.Player):
        def lag(self, reader: Reader) -> None:
            self.machine = membership("a", boot_id=BootId(1), incarnation=1)

    assert finds_a_fault(members, Forgetful)


def test_the_target_of_names_notices_a_server_that_answers_answers() -> None:
    def chatty(message: bytes, *given: Any, **options: Any) -> tuple[DnsOutcome, bytes]:
        asked = message[:2] + b"\0\0" + message[4:]
        return answer(asked, *given, **options)

    assert finds_a_fault(names, chatty)


def test_the_target_of_pins_notices_that_the_last_word_wins() -> None:
    def last_word_wins(replica: Replica, record: PinRecord, now: float) -> object:
        return replica.merge_record(dataclasses.replace(record, epoch=0, stamp_ms=1), now)

    assert finds_a_fault(pins, last_word_wins)


def test_the_target_of_redis_notices_a_reply_that_is_cut_off() -> None:
    async def careless(client: ClientState, request: list[bytes]) -> bytes:
        reply = await redis.reply_to(client, request)
        return reply[:-2] if request[0] == b"HGETALL" else reply

    assert finds_a_fault(redis, careless)


def test_the_target_of_scripts_notices_what_one_script_leaves_for_the_next() -> None:
    spoilt: list[bytes] = []

    def forgetful(script: bytes) -> Reply:
        spoilt.extend([script] if b"redis.call" in script and b"#KEYS" not in script else [])
        return None if spoilt and b"#KEYS" in script else scripts.run(script)

    assert finds_a_fault(scripts, forgetful)


def test_the_target_of_turns_notices_a_client_that_is_never_served() -> None:
    class Forgetful(turns.Member):
        def _done(self, token: int) -> None:
            if token % 2:
                super()._done(token)

    assert finds_a_fault(turns, Forgetful)


def test_the_target_of_merges_notices_that_the_order_matters() -> None:
    assert finds_a_fault(merges, lambda heard: heard[-1:])


def test_the_target_of_sealing_notices_a_window_that_moves_on_a_forgery() -> None:
    class Hasty:
        def __init__(self) -> None:
            self._opener = sealing.opener()
            self._seen = set[bytes]()

        def open(self, datagram: bytes) -> OpenedDatagram:
            header = datagram[:33]
            if header in self._seen:
                raise DatagramError("replay")
            self._seen.add(header)
            return self._opener.open(datagram)

    assert finds_a_fault(sealing, Hasty)
