"""Encodes the pin look-ups and claims that an old process sends to the new one in an upgrade.

The old process has given up the store. These lists are a part of the `control_channel` protocol:

    query      [number, verb, key, proposal or nil, epoch or nil]
    proposal   [pool, backend, rule, ttl_s, max_age_s or nil, moved_from, moved_from_epoch,
                by_hash (absent up to 0.4.1), is_shared (absent up to 0.5.1)]
    answer     [number, a pin, or the reason of a refusal, or nil]
    pin        [pool, backend, rule, epoch, rank, stamp_ms, claimer, expires_at, ends_at]

Times of a pin are table time, which is nearly the same in all processes of a machine.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from meshlb.core.pins.pin import NO_BACKEND, Pin, Proposal
from meshlb.errors import NoQuorumError
from meshlb.model import KeySource, SessionKey
from meshlb.net.callbacks import answers_of
from meshlb.proxy.context.pins_during_upgrade import (
    PinAnswer,
    PinQuery,
    PinsDuringUpgrade,
    PinVerb,
)
from meshlb.wire.messages import Rank


def pack_queries(queries: Mapping[int, PinQuery]) -> list[list[Any]]:
    """Return the result of `PinsDuringUpgrade.take_queries` for a message."""
    return [
        [number, verb.value, key, proposal and _pack_proposal(proposal), epoch]
        for number, (verb, key, proposal, epoch) in queries.items()
    ]


def _pack_proposal(proposal: Proposal) -> list[Any]:
    return [
        *(proposal.pool, proposal.backend, proposal.by.value, proposal.ttl_s, proposal.max_age_s),
        *(proposal.moved_from, proposal.moved_from_epoch, proposal.by_hash, proposal.is_shared),
    ]


def unpack_queries(packed: Sequence[Sequence[Any]]) -> dict[int, PinQuery]:
    """Return the queries that `pack_queries` has packed."""
    return {
        number: PinQuery(PinVerb(verb), key, proposal and _unpack_proposal(key, proposal), epoch)
        for number, verb, key, proposal, epoch, *_ in packed
    }


def _unpack_proposal(key: SessionKey, packed: Sequence[Any]) -> Proposal:
    pool, backend, by, ttl_s, max_age_s, moved_from, epoch, by_hash, *later = *packed, NO_BACKEND
    return Proposal(
        key,
        pool,
        backend,
        KeySource(by),
        ttl_s,
        max_age_s,
        moved_from,
        epoch,
        by_hash=by_hash,
        is_shared=any(later[:1]),
    )


async def answer_queries(
    table: PinsDuringUpgrade, queries: Mapping[int, PinQuery]
) -> list[list[Any]]:
    """Put `queries` to `table`, and return all answers for a message."""
    answers: list[Any] = await answers_of([partial(table.ask, q) for q in queries.values()])
    return [[number, _pack_answer(each)] for number, each in zip(queries, answers, strict=True)]


def _pack_answer(answer: PinAnswer) -> list[Any] | str | None:
    if not isinstance(answer, Pin):
        return None if answer is None else str(answer)
    return [
        *(answer.pool, answer.backend, answer.by.value, answer.epoch, answer.rank.value),
        *(answer.stamp_ms, answer.claimer, answer.expires_at, answer.ends_at),
    ]


def note_answers(table: PinsDuringUpgrade, packed: Sequence[Sequence[Any]]) -> None:
    """Give `table` the result of `answer_queries` in another process."""
    for number, answer, *_ in packed:
        if isinstance(answer, list):
            pool, backend, by, epoch, rank, *rest = answer
            table.note_answer(
                number, Pin(pool, backend, KeySource(by), epoch, Rank(rank), *rest[:4])
            )
        else:
            table.note_answer(number, answer and NoQuorumError(answer))
