"""A worker's stick table against a store that is a dict and a main process that is a list."""

from array import array
from dataclasses import replace

import pytest
import trio.testing

from meshlb.core.pins import local_pins
from meshlb.core.pins.local_pins import LOCAL_PIN_S
from meshlb.core.pins.pin import Pin, endpoint_key
from meshlb.counters import WorkerCounters
from meshlb.errors import NoQuorumError, WorkerError
from meshlb.model import KeySource, SessionKey
from meshlb.wire.messages import Rank
from meshlb.workers import table as table_module
from meshlb.workers.messages import Claim, ClaimResult, CreateUnclaimed, Message, Touch
from meshlb.workers.table import TOUCH_AGAIN_S, WorkerTable
from tests.fakes.pins import NOW, TTL_S, a_key, a_pin, a_proposal
from tests.unit.workers.main_process_side import MainProcessSide


class WorkerSide:
    def __init__(self, *, is_strict: bool = False) -> None:
        self.stored: dict[SessionKey, Pin] = {}
        self.said: list[Message] = []
        self.now = NOW
        self.is_degraded = False
        self.is_stuck = False
        self.waiting_bytes = 0
        self.counters = WorkerCounters()
        self.outcomes: list[Pin | NoQuorumError] = []
        self.table = WorkerTable(
            self.stored.get,
            self.put,
            waiting_bytes=lambda: self.waiting_bytes,
            now=lambda: self.now,
            is_degraded=lambda: self.is_degraded,
            change_counters=memoryview(array("Q", [1, 0])),
            is_strict=is_strict,
            counters=self.counters,
        )

    def put(self, message: Message) -> None:
        if self.is_stuck:
            raise WorkerError("the other process is not reading its messages")
        self.said.append(message)

    def claim(self, **changes) -> int:
        self.table.claim_soon(a_proposal(a_key(), **changes), self.outcomes.append)
        claim = self.said[-1]
        assert isinstance(claim, Claim)
        return claim.token

    def look_up(self) -> Pin | None:
        return self.table.look_up(a_key(), self.now)


def test_a_stored_pin_is_found_until_it_expires() -> None:
    worker = WorkerSide()
    assert worker.look_up() is None
    worker.stored[a_key()] = a_pin(expires_at=NOW + 10)
    assert worker.look_up() == a_pin(expires_at=NOW + 10)
    worker.now = NOW + 10
    assert worker.look_up() is None
    worker.stored[a_key()] = a_pin("")
    assert worker.look_up() is None
    assert worker.said == []


def test_a_claim_is_sent_to_the_main_process_and_waits_for_its_answer() -> None:
    worker = WorkerSide()
    token = worker.claim(moved_from="s3", moved_from_epoch=2)
    claim = worker.said[-1]
    assert isinstance(claim, Claim)
    assert claim.proposal == a_proposal(a_key(), moved_from="s3", moved_from_epoch=2)
    assert worker.outcomes == []
    worker.table.on_claim_result(ClaimResult(token, a_pin("s2"), ""))
    assert worker.outcomes == [a_pin("s2")]


def test_answers_find_their_claims_in_any_order() -> None:
    worker = WorkerSide()
    tokens = [worker.claim() for _ in range(3)]
    for token in reversed(tokens):
        worker.table.on_claim_result(ClaimResult(token, a_pin(f"s{token}"), ""))
    backends = [outcome.backend for outcome in worker.outcomes if isinstance(outcome, Pin)]
    assert backends == [f"s{token}" for token in reversed(tokens)]


async def test_a_task_that_claims_gets_the_pin_or_the_refusal(nursery, autojump_clock) -> None:
    worker = WorkerSide()
    results: list[object] = []

    async def claim() -> None:
        try:
            results.append(await worker.table.claim(a_proposal(a_key())))
        except NoQuorumError as error:
            results.append(str(error))

    for _ in range(2):
        nursery.start_soon(claim)
    await trio.testing.wait_all_tasks_blocked()
    first, second = (message.token for message in worker.said if isinstance(message, Claim))
    worker.table.on_claim_result(ClaimResult(first, a_pin(), ""))
    worker.table.on_claim_result(ClaimResult(second, None, "a minority"))
    await trio.testing.wait_all_tasks_blocked()
    assert sorted(map(str, results)) == sorted(map(str, [a_pin(), "a minority"]))


def test_too_many_claims_are_refused_at_once(monkeypatch) -> None:
    monkeypatch.setattr(table_module, "CLAIMS_WAITING_MAX", 2)
    worker = WorkerSide()
    for _ in range(3):
        worker.claim()
    assert len(worker.said) == 2
    (refusal,) = worker.outcomes
    assert isinstance(refusal, NoQuorumError)
    assert worker.counters.claims_refused == 1


def test_a_stuck_main_process_means_refused_claims_and_dropped_updates() -> None:
    worker = WorkerSide()
    worker.is_stuck = True
    worker.table.claim_soon(a_proposal(a_key()), worker.outcomes.append)
    assert isinstance(worker.outcomes[0], NoQuorumError)
    assert worker.table.create_unclaimed(a_proposal(a_key())).backend == "s1"
    worker.table.touch(a_key(), a_pin(expires_at=NOW + 1), TTL_S)
    assert (worker.counters.claims_refused, worker.counters.messages_dropped) == (1, 2)


def test_with_a_large_backlog_only_claims_are_sent() -> None:
    worker = WorkerSide()
    worker.waiting_bytes = table_module.UNSENT_BYTES_MAX + 1
    assert worker.table.create_unclaimed(a_proposal(a_key())).backend == "s1"
    worker.table.touch(a_key(), a_pin(expires_at=NOW + 1), TTL_S)
    assert (worker.said, worker.counters.messages_dropped) == ([], 2)
    worker.claim()
    assert len(worker.said) == 1


def test_a_pin_that_the_main_process_does_not_keep_is_followed_for_a_while() -> None:
    worker = WorkerSide()
    worker.stored[a_key()] = a_pin("down")
    token = worker.claim()
    worker.table.on_claim_result(ClaimResult(token, a_pin("s2"), ""))
    assert worker.look_up() == a_pin("s2")
    worker.now += LOCAL_PIN_S
    assert worker.look_up() == a_pin("down")


def test_a_local_pin_outlasts_a_touch_of_the_stored_pin_as_it_does_in_the_main_process() -> None:
    worker = WorkerSide()
    worker.stored[a_key()] = a_pin("down")
    worker.table.on_claim_result(ClaimResult(worker.claim(), a_pin("s2"), ""))
    worker.stored[a_key()] = a_pin("down", expires_at=NOW + 9_000)
    assert worker.look_up() == a_pin("s2")


def test_a_local_pin_is_dropped_when_the_stored_pin_changes() -> None:
    worker = WorkerSide()
    worker.stored[a_key()] = a_pin("down")
    worker.table.on_claim_result(ClaimResult(worker.claim(), a_pin("s2"), ""))
    worker.stored[a_key()] = a_pin("s3", epoch=1)
    assert worker.look_up() == a_pin("s3", epoch=1)
    worker.stored[a_key()] = a_pin("down")
    assert worker.look_up() == a_pin("down")


def test_local_pins_are_bounded(monkeypatch) -> None:
    monkeypatch.setattr(local_pins, "LOCAL_PINS_MAX", 2)
    worker = WorkerSide()
    for number in range(5):
        worker.table.claim_soon(a_proposal(a_key(number)), worker.outcomes.append)
        worker.table.on_claim_result(ClaimResult(number, a_pin(), ""))
    assert len(worker.table._local_pins) <= 2


def test_while_the_store_cannot_be_written_the_main_process_is_asked() -> None:
    worker = WorkerSide()
    worker.stored[a_key()] = a_pin()
    worker.is_degraded = True
    assert worker.look_up() is None
    worker.table.on_claim_result(ClaimResult(worker.claim(), a_pin("s2"), ""))
    worker.is_degraded = False
    assert worker.look_up() == a_pin()


def test_a_minted_pin_is_sent_to_the_main_process_and_used_at_once() -> None:
    worker = WorkerSide()
    pin = worker.table.create_unclaimed(a_proposal(a_key(), max_age_s=60.0))
    assert (pin.backend, pin.epoch, pin.expires_at) == ("s1", 0, NOW + 60)
    (create_unclaimed,) = worker.said
    assert isinstance(create_unclaimed, CreateUnclaimed)
    assert create_unclaimed.proposal == a_proposal(a_key(), max_age_s=60.0)
    assert create_unclaimed.epoch is None


def test_a_pin_from_a_cookie_does_not_override_a_newer_stored_one() -> None:
    worker = WorkerSide()
    worker.stored[a_key()] = a_pin("s9", epoch=3)
    assert worker.table.create_unclaimed(a_proposal(a_key()), epoch=2) == a_pin("s9", epoch=3)
    assert worker.said == []
    assert worker.table.create_unclaimed(a_proposal(a_key()), epoch=4).epoch == 4
    assert len(worker.said) == 1


def test_repeated_touches_are_sent_once_per_interval() -> None:
    worker = WorkerSide()
    pin = a_pin(expires_at=NOW + TTL_S / 2)
    for _ in range(10):
        worker.table.touch(a_key(), pin, TTL_S)
    assert worker.said == [Touch(a_key(), "s1", 0, TTL_S)]
    worker.now += TOUCH_AGAIN_S
    worker.table.touch(a_key(), pin, TTL_S)
    assert len(worker.said) == 2
    worker.table.touch(a_key(), a_pin(expires_at=worker.now + TTL_S), TTL_S)
    assert len(worker.said) == 2


def test_remembered_touches_are_bounded(monkeypatch) -> None:
    monkeypatch.setattr(table_module, "TOUCHED_KEYS_MAX", 3)
    worker = WorkerSide()
    for number in range(10):
        worker.table.touch(a_key(number), a_pin(expires_at=NOW), TTL_S)
    assert len(worker.table._next_touch_at) <= 3


def test_strict_mode_ignores_provisional_pins() -> None:
    worker = WorkerSide(is_strict=True)
    worker.stored[a_key()] = a_pin(rank=Rank.PROVISIONAL)
    assert worker.look_up() is None
    with pytest.raises(AssertionError):
        worker.table.create_unclaimed(a_proposal(a_key()))


def test_a_session_that_only_the_main_process_can_see_is_kept_alive_there() -> None:
    worker, main_process = WorkerSide(), MainProcessSide()
    main_process.table.pins = {a_key(): a_pin(epoch=2), endpoint_key(a_key()): a_pin()}
    for _ in range(2):
        worker.table.touch_unseen(a_key(), 60.0)
    for message in worker.said:
        main_process.table_server.handle(message)
    assert main_process.table.touched == [(key, 60.0) for key in main_process.table.pins]


def test_while_the_store_cannot_be_written_the_fetched_pin_of_an_issued_id_is_found() -> None:
    worker = WorkerSide()
    worker.is_degraded = True
    issued = a_pin("s2", by=KeySource.HEADER)
    inquiry = replace(a_proposal(a_key()), by=KeySource.COOKIE)
    worker.table.claim_soon(inquiry, worker.outcomes.append)
    worker.table.on_claim_result(ClaimResult(0, issued, ""))
    assert worker.look_up() == issued
    worker.now += LOCAL_PIN_S
    assert worker.look_up() is None


def test_the_touch_of_a_request_does_not_suppress_the_longer_one_of_a_tunnel() -> None:
    worker = WorkerSide()
    for ttl_s in (TTL_S, 2 * TTL_S):
        worker.table.touch(a_key(), a_pin(expires_at=NOW + 1), ttl_s)
    assert len(worker.said) == 2


def test_dropped_touches_are_sent_later_up_to_a_limit(monkeypatch) -> None:
    monkeypatch.setattr(table_module, "DROPPED_TOUCHES_MAX", 2)
    worker = WorkerSide()
    worker.waiting_bytes = table_module.UNSENT_BYTES_MAX + 1
    for number in range(3):
        worker.table.touch(a_key(number), a_pin(expires_at=NOW + 1), TTL_S)
    worker.table.resend_touches()
    assert worker.said == []
    worker.waiting_bytes = 0
    worker.table.resend_touches()
    worker.table.resend_touches()
    assert sorted(touch.key for touch in worker.said) == sorted([a_key(0), a_key(1)])
