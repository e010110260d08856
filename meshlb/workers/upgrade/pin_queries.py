"""Encodes the stick-table queries that an old process sends to the new one in a hot upgrade.

The old process has closed its store, but its requests still have to look up pins (entries of the
stick table) and to claim them (have the cluster agree on a proposal). These lists are a part of the
`control_channel` protocol:

    query      [number, verb, key, proposal or nil, epoch or nil]
    fetch      [number, "look-up", key, nil, nil, proposal]
    proposal   [pool, backend, rule, ttl_s, max_age_s or nil, moved_from, moved_from_epoch,
                choice, is_shared]
    answer     [number, a pin, or the reason of a refusal, or nil]
    pin        [pool, backend, rule, epoch, rank, stamp_ms, claimer, expires_at, ends_at]

`moved_from` is the backend that the session is to leave, and `choice` a word of `_CHOICE_WORDS`, or
the `by_hash` of a split. `is_shared` marks a key that many clients share. An epoch counts how often
a key was pinned again, and a rank says who has agreed on the pin.

`expires_at` and `ends_at` are by the stick table's clock, which is nearly the same in all processes
of a machine.
"""

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Any, Final

from meshlb.core.pins.pin import FETCH_BACKEND, NO_BACKEND, Choice, Pin, Proposal
from meshlb.errors import NoQuorumError
from meshlb.model import KeySource, SessionKey
from meshlb.net.callbacks import await_callbacks
from meshlb.proxy.context.pins_during_upgrade import (
    PinAnswer,
    PinQuery,
    PinsDuringUpgrade,
    PinVerb,
)
from meshlb.wire.messages import Rank

_CHOICE_WORDS: Final = {
    Choice.FIXED: "",
    Choice.ANY: "@any",
    Choice.FIXED_UNLESS_UNPINNED: "@unpinned",
}
_CHOICES: Final = {word: choice for choice, word in _CHOICE_WORDS.items()}


def pack_queries(queries: Mapping[int, PinQuery]) -> list[list[Any]]:
    """Pack queries, which are keyed by their numbers, for a message."""
    return [[number, *_pack_query(query)] for number, query in queries.items()]


def _pack_query(query: PinQuery) -> list[Any]:
    verb, key, proposal, epoch = query
    if proposal is not None and proposal.backend == FETCH_BACKEND:
        # Release 0.10.0 would pin the key to that dummy backend. It reads this as a look-up.
        return [PinVerb.LOOK_UP.value, key, None, None, _pack_proposal(proposal)]
    return [verb.value, key, proposal and _pack_proposal(proposal), epoch]


def _pack_proposal(proposal: Proposal) -> list[Any]:
    is_split_choice = proposal.by_hash and proposal.choice is Choice.ANY
    choice = proposal.by_hash if is_split_choice else _CHOICE_WORDS[proposal.choice]
    return [
        *(proposal.pool, proposal.backend, proposal.by.value, proposal.ttl_s, proposal.max_age_s),
        *(proposal.moved_from, proposal.moved_from_epoch, choice, proposal.is_shared),
    ]


def unpack_queries(packed: Sequence[Sequence[Any]]) -> dict[int, PinQuery]:
    """Return the queries that `pack_queries` has packed."""
    return {number: _unpack_query(fields) for number, *fields in packed}


def _unpack_query(packed: Sequence[Any]) -> PinQuery:
    # Fields that a later release may add are ignored.
    verb, key, proposal, epoch, fetch, *_ = (*packed, None)
    if fetch is not None:
        return PinQuery(PinVerb.CLAIM, key, _unpack_proposal(key, fetch))
    return PinQuery(PinVerb(verb), key, proposal and _unpack_proposal(key, proposal), epoch)


def _unpack_proposal(key: SessionKey, packed: Sequence[Any]) -> Proposal:
    # Fields that a later release may add are ignored.
    pool, backend, key_source, ttl_s, max_age_s, moved_from, epoch, choice, is_shared, *_ = packed
    return Proposal(
        key,
        pool,
        backend,
        KeySource(key_source),
        ttl_s,
        max_age_s,
        moved_from,
        epoch,
        by_hash=NO_BACKEND if choice in _CHOICES else choice,
        is_shared=is_shared,
        choice=_CHOICES.get(choice, Choice.ANY),
    )


async def answer_queries(
    table: PinsDuringUpgrade, queries: Mapping[int, PinQuery], hidden_pools: Collection[str] = ()
) -> list[list[Any]]:
    """Submit `queries` to `table`, wait for all answers, and pack them for a message.

    Look-ups find no pin of the `hidden_pools`.
    """
    answers: list[Any] = await await_callbacks(
        [partial(table.submit, query) for query in queries.values()]
    )
    packed: list[list[Any]] = []
    for (number, query), answer in zip(queries.items(), answers, strict=True):
        is_hidden = (
            query.verb is PinVerb.LOOK_UP
            and isinstance(answer, Pin)
            and answer.pool in hidden_pools
        )
        packed.append([number, None if is_hidden else _pack_answer(answer)])
    return packed


def _pack_answer(answer: PinAnswer) -> list[Any] | str | None:
    if not isinstance(answer, Pin):
        return None if answer is None else str(answer)  # No pin was found, or a refusal.
    return [
        *(answer.pool, answer.backend, answer.by.value, answer.epoch, answer.rank.value),
        *(answer.stamp_ms, answer.claimer, answer.expires_at, answer.ends_at),
    ]


def deliver_answers(table: PinsDuringUpgrade, packed: Sequence[Sequence[Any]]) -> None:
    """Pass to `table` the answers that `answer_queries` has packed in the new process."""
    for number, answer, *_ in packed:
        if isinstance(answer, list):
            pool, backend, key_source, epoch, rank, *other_fields = answer
            # The next four fields are `stamp_ms`, `claimer`, `expires_at` and `ends_at`.
            table.deliver_answer(
                number,
                Pin(pool, backend, KeySource(key_source), epoch, Rank(rank), *other_fields[:4]),
            )
        else:
            # The answer is None if a look-up has found nothing, and else the reason of a refusal.
            table.deliver_answer(number, answer and NoQuorumError(answer))
