"""Changes several values atomically: a reader sees all changes, or none.

Members agree on each value separately. So a commit first writes a *claim* into each value that it
changes: the old value, the new value, and the name of the commit. Then it has the members agree on
one more value, its decision. After that, the new values are in force. A node that finds a claim
asks for the decision. If there is none for some time, because the node of the commit has failed, it
decides that nothing was changed.

Commands read values through `Commits`, which resolves claims, so they never see one.
"""

from __future__ import annotations  # Inner functions would otherwise evaluate them at each call.

import random
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias

import msgpack
import trio

from meshlb.bounded import UNUSED_S, RecentCache, empty_if_over
from meshlb.core.consensus.value import (
    ASKER,
    VALUE_BYTES_MAX,
    Ballot,
    Change,
    ChangedError,
    Resolve,
    SharedValues,
    T,
    Value,
    VersionedAnswer,
)
from meshlb.errors import MeshlbError, ValuesError
from meshlb.logs.bugs import report_bug
from meshlb.net.callbacks import answer_of, answers_of
from meshlb.net.containment import Contained, keep_running
from meshlb.records import dataclass
from meshlb.redis.keys.value_layer import ValueLayer
from meshlb.wire.values import is_past

CLAIM_VERSION: Final = 16
"""Stored where a document has its version: releases up to 0.1.0 report that they cannot read it."""

_CLAIM_PREFIX: Final = bytes([0x93, CLAIM_VERSION])
"""The first bytes of every claim: a list of three items, and this version."""

DECISION_PREFIX: Final = b"\xff"
"""The first byte of the keys of decisions; no database has this number."""

CLAIM_S_MAX: Final = 3.0
"""How long a node waits for the decision on a claim before it aborts the commit."""

ABORTED_TTL_S: Final = 3600
"""How long the decision on a commit that was aborted is kept.

The committing node may only be stalled, and must find the decision when it resumes.
"""

BATCH_MAX: Final = 512
"""Values of one commit that are changed at the same time.

Other requests wait for some hundredths of a second meanwhile.
"""

IN_FLIGHT_MAX: Final = 8_192
"""The most values that a node's commits change at once; each commit may always change one.

A later commit changes fewer at a time. The limit is below that of consensus, so that no other
request is refused.
"""

DECISIONS_MAX: Final = 4_096
"""Decisions that a node caches; it asks for others."""

PAUSE_S_MAX: Final = 0.008
"""The longest pause before a claim is checked again."""

_DONE, _ABORTED = b"done", b"called off"


class _Claim(NamedTuple):
    """The content of a value while a commit changes it."""

    commit: bytes
    before: Value | None
    after: Value | None


class _UndecidedError(MeshlbError):
    """Nothing was done, because a commit is under way."""

    def __init__(self, commit: bytes) -> None:
        super().__init__("a commit is under way")
        self.commit = commit


@dataclass(frozen=True, slots=True)
class _Job:
    """A change that waits for the decision on a claim."""

    change: Change[Any]
    take: Callable[[Any], None]
    """The callback for the answer or the exception."""
    since: Ballot | None
    """The version that the value must still have; None: any."""
    asker: Callable[[], bool] | None
    """The check whether the client still waits; see `ASKER`."""


_CONFLICTS: Final = (ChangedError, _UndecidedError)
"""Errors that mean a write conflict, as does the answer False."""

_Callback: TypeAlias = Callable[[Any], None]
_ReadSet: TypeAlias = Mapping[bytes, VersionedAnswer[Value | None]]
"""The values that a transaction has read. Claimed keys have no version."""


class Commits(ValueLayer[SharedValues]):
    """The shared values with all claims resolved. One per node."""

    def __init__(self, values: SharedValues) -> None:
        super().__init__(values)
        self._decisions = RecentCache[bytes, bool](DECISIONS_MAX, unused_s=UNUSED_S)
        self._first_seen_at: dict[bytes, float] = {}
        """When this node first found a claim of each commit that has no decision."""
        self._waiting: dict[bytes, deque[_Job]] = {}
        """The waiting changes by key, in their order."""
        self._releasing: set[trio.Event] = set()
        """End events of this node's commits whose claims have not been removed yet."""
        self._in_flight = 0
        """Number of values that commits are changing now."""

    async def sync_keys(self, after: bytes | None, limit: int) -> bytes | None:
        """See `SharedValues`."""
        for end in [*self._releasing]:  # A deleted key has a claim until then.
            await end.wait()
        return await self._values.sync_keys(after, limit)

    def keys(self, after: bytes | None, limit: int, upto: bytes | None = None) -> list[bytes]:
        """See `SharedValues`."""
        return self._values.keys(after, limit, upto)

    # One value ---------------------------------------------------------------------------

    def known(self, key: bytes) -> Value | None:
        """See `SharedValues`."""
        value = self._values.known(key)
        return None if value is None or value.data.startswith(_CLAIM_PREFIX) else value

    def change_soon(
        self,
        key: bytes,
        change: Change[T],
        take: Callable[[T | Exception], None],
        *,
        since: Ballot | None = None,
        resolve: Resolve | None = None,
    ) -> None:
        """See `SharedValues`; this layer is the one that resolves values."""
        assert resolve is None
        job = _Job(change, take, since, ASKER.get())
        if key in self._waiting:
            self._waiting[key].append(job)
        else:
            self._submit(key, job)

    def _submit(self, key: bytes, job: _Job) -> None:
        def take(answer: Any) -> None:
            if not isinstance(answer, _UndecidedError):
                job.take(answer)
            elif key in self._waiting:
                self._waiting[key].append(job)
            else:
                self._waiting[key] = deque([job])
                trio.lowlevel.spawn_system_task(
                    keep_running, "Redis server", self._retry_waiting, key, answer.commit
                )

        self._values.change_soon(key, job.change, take, since=job.since, resolve=self._resolve)

    def _resolve(self, stored: Value) -> Value | None:
        """Return the value that `stored` stands for if it is a claim, or else `stored` itself.

        Raises:
            _UndecidedError: this node does not know the decision on the claim.
        """
        if not stored.data.startswith(_CLAIM_PREFIX):
            return stored
        claim = _unpacked(stored)
        decision = self._decisions.get(claim.commit)
        if decision is None:
            raise _UndecidedError(claim.commit)
        value = claim.after if decision else claim.before
        return None if value is None or is_past(value.expires_at_ms, self.clock_ms()) else value

    async def _retry_waiting(self, key: bytes, commit: bytes) -> None:
        """Resume the changes of `key` once the commit has a decision, or the claim is gone."""
        error: Exception | None = None
        try:
            await self._ask_for_decision(commit)
        except ValuesError as refusal:
            error = refusal
        except Exception as bug:
            report_bug("Redis server")
            error = bug
        for job in self._waiting.pop(key):
            with Contained("Redis server"):
                if error is None:
                    ASKER.set(job.asker)  # This task runs only for the waiting changes.
                    self._submit(key, job)
                else:
                    job.take(error)

    async def _ask_for_decision(self, commit: bytes) -> None:
        """Ask for the decision once. A change that finds the claim again afterwards asks again."""
        now = trio.current_time()
        is_late = now > self._first_seen_at.setdefault(commit, now) + CLAIM_S_MAX
        decide = self._proposing(_ABORTED) if is_late else _read
        decision = await self._values.change(DECISION_PREFIX + commit, decide)
        if decision is None:
            await trio.sleep(random.uniform(PAUSE_S_MAX / 8, PAUSE_S_MAX))
        else:
            self._cache_decision(commit, is_done=decision.data == _DONE)
        empty_if_over(self._first_seen_at, DECISIONS_MAX)

    def _cache_decision(self, commit: bytes, *, is_done: bool) -> None:
        self._first_seen_at.pop(commit, None)
        self._decisions.put(commit, is_done)

    def _proposing(self, proposal: bytes) -> Change[Value]:
        """Return a change that gives a commit this decision, unless it has one."""
        expires_at_ms = 0 if proposal == _DONE else self.clock_ms() + ABORTED_TTL_S * 1_000

        def decide(present: Value | None) -> tuple[Value | None, Value]:
            decision = Value(proposal, expires_at_ms) if present is None else present
            return decision, decision

        return decide

    async def change(self, key: bytes, change: Change[T], *, since: Ballot | None = None) -> T:
        """See `SharedValues`."""
        return await answer_of(lambda take: self.change_soon(key, change, take, since=since))

    async def fetch(self, key: bytes) -> VersionedAnswer[Value | None]:
        """See `SharedValues`; the version is always known."""
        while True:
            seen = await self._values.fetch(key)
            if seen.answer is not None and seen.answer.data.startswith(_CLAIM_PREFIX):
                await self.change(key, _read)  # This change replaces the claim with the value.
            elif seen.version is not None:
                return seen

    # Several values ----------------------------------------------------------------------

    async def claim(
        self, commit: bytes, keys: Iterable[bytes]
    ) -> dict[bytes, VersionedAnswer[Value | None]]:
        """Lock and read `keys` for the commit named `commit`, after any changes in progress.

        This keeps a transaction from starving when quicker writers keep changing its keys.

        Raises:
            ValuesError: locking has failed; some of the keys may stay locked for a moment.
        """

        def claim(present: Value | None) -> tuple[Value | None, Value | None]:
            return _packed(_Claim(commit, present, present)), present

        # All commits use the same order, so no two of them wait for each other.
        return {key: VersionedAnswer(await self.change(key, claim), None) for key in sorted(keys)}

    async def commit(
        self, commit: bytes, seen: _ReadSet, after: Mapping[bytes, Value | None]
    ) -> bool:
        """Write the values in `after` atomically, unless a key in `seen` has changed.

        Args:
            commit: its name, 16 random bytes.
            seen: all keys that matter, as `fetch` or `claim` has returned them.
            after: the new values for some of these keys.

        Returns:
            Whether that was done; otherwise nothing was changed.

        Raises:
            ValuesError: nothing was changed, or the outcome is unknown (the error says so).
        """
        changed = {key: value for key, value in after.items() if value is not seen[key].answer}
        only_read = [key for key in seen if key not in changed]
        claimed = [key for key, (_, version) in seen.items() if version is None]
        # A read-only or single-key transaction needs no decision, unless it has claimed keys.
        if not changed and not claimed:
            return len(only_read) == 1 or await self._are_unchanged(commit, only_read, seen)
        if len(seen) == 1 and not claimed:
            return await self._compare_and_set(commit, seen, changed)
        to_clear = [*{*changed, *claimed}]
        try:
            claims = {
                key: _packed(_Claim(commit, seen[key].answer, value))
                for key, value in changed.items()
            }
            is_prepared = await self._compare_and_set(commit, seen, claims)
            is_prepared = is_prepared and await self._are_unchanged(commit, only_read, seen)
        except ValuesError:
            self.release_claims_soon(commit, to_clear, is_done=False)
            raise
        is_done = is_prepared and await self._conclude(commit)
        self.release_claims_soon(commit, to_clear, is_done=is_done)
        return is_done

    async def change_at_once(
        self, commit: bytes, changes: Mapping[bytes, Change[Any]]
    ) -> list[Any] | None:
        """Apply `changes` to these keys atomically; `commit` is a new name.

        No change depends on another one, so each is computed when its key is claimed. This saves
        the round trips in which the keys are read before `commit`.

        Returns:
            The answers in the order of `changes`; None if others are changing one of the keys. Then
            nothing was changed.

        Raises:
            MeshlbError: a change has raised it, and nothing was changed.
            ValuesError: nothing was changed, or the outcome is unknown (the error says so).
        """

        def claiming(change: Change[T]) -> Change[T]:
            def claim(present: Value | None) -> tuple[Value | None, T]:
                after, answer = change(present)
                return _packed(_Claim(commit, present, after)), answer

            return claim

        try:
            answers = await self._run_all(
                [
                    partial(self._values.change_soon, key, claiming(each), resolve=self._resolve)
                    for key, each in changes.items()
                ]
            )
        except MeshlbError:
            self.release_claims_soon(commit, [*changes], is_done=False)
            raise
        is_done = answers is not None and await self._conclude(commit)
        self.release_claims_soon(commit, [*changes], is_done=is_done)
        return answers if is_done else None

    async def _conclude(self, commit: bytes) -> bool:
        """Complete a commit whose claims are all written; return False if it was aborted."""
        # Complete it even if the client has left: others wait for the decision, and write after it.
        token = ASKER.set(None)
        try:
            decision = await self._values.change(DECISION_PREFIX + commit, self._proposing(_DONE))
        finally:
            ASKER.reset(token)
        return decision.data == _DONE

    async def _compare_and_set(
        self, commit: bytes, seen: _ReadSet, values: Mapping[bytes, Value | None]
    ) -> bool:
        """Write `values`, if their keys are still as they were seen; return whether they were."""

        def put(key: bytes, value: Value | None, take: _Callback) -> None:
            before, version = seen[key]
            is_claimed = version is None
            expected = _packed(_Claim(commit, before, before)) if is_claimed else before

            # A key that was only read is compared, and left as it is.
            def swap(present: Value | None) -> tuple[Value | None, bool]:
                if present != expected:
                    return present, False
                return (present if value is before else value), True

            self._values.change_soon(key, swap, take, since=version)

        calls = [partial(put, key, value) for key, value in values.items()]
        return await self._run_all(calls) is not None

    async def _are_unchanged(self, commit: bytes, keys: Sequence[bytes], seen: _ReadSet) -> bool:
        return await self._compare_and_set(commit, seen, {key: seen[key].answer for key in keys})

    async def _run_all(self, calls: Sequence[Callable[[_Callback], None]]) -> list[Any] | None:
        """Submit `calls` in batches and return the answers; at a conflict, stop and return None.

        Raises:
            MeshlbError: one of them has failed.
        """
        found: list[Any] = []
        start = 0
        while start < len(calls):
            room = max(1, (IN_FLIGHT_MAX - self._in_flight) // 2)
            batch = calls[start : start + min(BATCH_MAX, room)]
            start += len(batch)
            self._in_flight += len(batch)
            try:
                answers = await answers_of(batch)
            finally:
                self._in_flight -= len(batch)
            for answer in answers:
                if isinstance(answer, Exception) and not isinstance(answer, _CONFLICTS):
                    raise answer
            if any(answer is False or isinstance(answer, _CONFLICTS) for answer in answers):
                return None
            found += answers
        return found

    def release_claims_soon(self, commit: bytes, keys: Sequence[bytes], *, is_done: bool) -> None:
        """Replace the claims of a commit with values, in a task of its own."""
        self._cache_decision(commit, is_done=is_done)
        end = trio.Event()
        self._releasing.add(end)
        trio.lowlevel.spawn_system_task(
            keep_running, "Redis server", self._release_claims, commit, keys, is_done, end
        )

    async def _release_claims(
        self, commit: bytes, keys: Sequence[bytes], is_done: bool, end: trio.Event
    ) -> None:
        """Replace claims with values, and then delete the decision, which nobody needs any more."""

        def release(present: Value | None) -> tuple[Value | None, bool]:
            if present is not None and present.data.startswith(_CLAIM_PREFIX):
                claim = _unpacked(present)
                if claim.commit == commit:
                    return claim.after if is_done else claim.before, True
            return present, True

        try:
            await self._run_all([partial(self._values.change_soon, key, release) for key in keys])
            if is_done:
                await self._values.change(DECISION_PREFIX + commit, lambda present: (None, None))
        except ValuesError:
            pass  # The decision stays, for nodes that find one of the claims.
        except Exception:
            report_bug(
                "Redis server",
                "internal error while cleaning up after a Redis write to several keys",
            )
        finally:
            self._releasing.remove(end)
            end.set()


def _read(present: Value | None) -> tuple[Value | None, Value | None]:
    return present, present


def _packed(claim: _Claim) -> Value:
    data: bytes = msgpack.packb([CLAIM_VERSION, "claim", claim])
    if len(data) > VALUE_BYTES_MAX:
        raise ValuesError(
            "ERR",
            "in a transaction on several keys, the old and the new value of a key may together"
            f" have at most {VALUE_BYTES_MAX:,} bytes",
        )
    return Value(data)


def _unpacked(value: Value) -> _Claim:
    _, _, (commit, before, after) = msgpack.unpackb(value.data)
    return _Claim(
        commit, None if before is None else Value(*before), None if after is None else Value(*after)
    )
