"""Checks whether a request comes from a user of a forward proxy or a route (RFC 7617).

A password hash is slow to compute on purpose. So only a few are computed at a time: bcrypt in a
thread, and the others, which need the interpreter, in steps of the scheduler. The result is cached
under a keyed hash that is useless outside this process. Passwords are never stored.
"""

import base64
import binascii
import hashlib
import secrets
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final, NamedTuple

import bcrypt
import trio

from meshlb.bounded import keep_newest
from meshlb.config.loader import read_users
from meshlb.core.access.password_hashes import is_bcrypt, match_in_steps, matches
from meshlb.core.load.adaptive_queue import AdaptiveQueue
from meshlb.errors import UpstreamError
from meshlb.net.scheduler import Scheduler, Stage

CHECKS_MAX: Final = 2
"""The most passwords that are checked at a time; the rest of the CPU is left to known users."""

WAITING_MAX: Final = 1_024
"""The most different credentials that wait for a check; further ones get a 503."""

REMEMBERED_MAX: Final = 16_384
"""The most credentials whose result is cached, for valid and for wrong ones each."""

ANONYMOUS: Final = ""

_UNKNOWN: Final = bcrypt.hashpw(b"", bcrypt.gensalt(5))
"""The hash that is checked for unknown names, so that timing does not reveal which names exist."""


def users_in(file: Path, before: "Users | None") -> "Users":
    """Return the users in `file`. Return `before`, with its cached results, if none has changed.

    Raises:
        ValueError: the file cannot be used.
    """
    hashes = read_users(file)
    return before if before is not None and before.hashes == hashes else Users(hashes)


class PasswordCheck(NamedTuple):
    """A password that has to be checked before it is known whether its client may stay."""

    users: "Users"
    credentials: bytes


class _Places:
    """A semaphore for `CHECKS_MAX` checks, whose waiters are ordered by an `AdaptiveQueue`."""

    def __init__(self) -> None:
        self._free = CHECKS_MAX
        self._waiting: AdaptiveQueue[trio.Event] = AdaptiveQueue()

    @asynccontextmanager
    async def hold(self) -> AsyncIterator[None]:
        """Hold the semaphore in the block. A cancellation counts as a client that has given up."""
        turn = trio.Event()
        self._waiting.join(turn, trio.current_time())
        self._give_turn()
        try:
            await turn.wait()
            yield
        except trio.Cancelled:
            self._waiting.note_loss()
            raise
        finally:
            self._free += self._waiting.leave(turn) is None
            self._give_turn()

    def _give_turn(self) -> None:
        if self._free and self._waiting:
            self._free -= 1
            turn = self._waiting.choose(trio.current_time())
            self._waiting.leave(turn)
            turn.set()


class Users:
    """The users in one file."""

    def __init__(self, hashes: Mapping[str, bytes]) -> None:
        """Take the password `hashes` by user name; see `read_users`."""
        self.hashes = hashes
        self._unknown = next(iter(hashes.values()), _UNKNOWN)
        self._key = secrets.token_bytes(32)
        self._known: dict[bytes, str] = {}
        self._wrong: dict[bytes, str] = {}
        self._checks: dict[bytes, trio.Event] = {}
        self._places = _Places()
        self._threads = trio.CapacityLimiter(CHECKS_MAX)

    def recall(self, credentials: bytes | None) -> str | None:
        """Return the user with `credentials`, or `ANONYMOUS`; None: `check` must verify them.

        Args:
            credentials: the value of Authorization or Proxy-Authorization.
        """
        if not credentials:
            return ANONYMOUS
        digest = self._digest(credentials)
        return self._known.get(digest) or self._wrong.get(digest)

    async def check(self, credentials: bytes, scheduler: Scheduler) -> str:
        """Return the user with `credentials`, or `ANONYMOUS`; equal ones are hashed only once.

        Raises:
            UpstreamError: 503, because too many others are waiting, or no thread can start.
        """
        digest = self._digest(credentials)
        while (found := self._known.get(digest, self._wrong.get(digest))) is None:
            checking = self._checks.get(digest)
            if checking is not None:
                await checking.wait()
                continue
            if len(self._checks) >= WAITING_MAX:
                raise UpstreamError(503, "too many passwords are waiting to be checked")
            self._checks[digest] = trio.Event()
            try:
                async with self._places.hold():
                    name = await self._user_of(credentials, scheduler)
                keep_newest(self._known if name else self._wrong, digest, name, REMEMBERED_MAX)
            finally:
                self._checks.pop(digest).set()
        return found

    def proof_of(self, name: str) -> tuple[str, bytes] | tuple[()]:
        """Return the proof that a user has logged in, which is valid until the password changes."""
        hashed = self.hashes.get(name)
        return () if hashed is None else (name, hashed)

    def accept(
        self, proof: Sequence[str | bytes | None], credentials: bytes | None
    ) -> bool | PasswordCheck:
        """Return whether a client that was admitted earlier is one of these users.

        A `proof` with the current hash suffices. After a new hash, the password may still be right.
        """
        if len(proof) == 2:
            hashed = self.hashes.get(str(proof[0]))
            if hashed is None or hashed == proof[1]:
                return hashed is not None
        user = self.recall(credentials)
        return PasswordCheck(self, credentials or b"") if user is None else user != ANONYMOUS

    def _digest(self, credentials: bytes) -> bytes:
        return hashlib.blake2b(credentials, key=self._key, digest_size=16).digest()

    async def _user_of(self, credentials: bytes, scheduler: Scheduler) -> str:
        """Return the user with this name and password, or `ANONYMOUS`."""
        scheme, _, token = credentials.partition(b" ")
        if scheme.lower() != b"basic":
            return ANONYMOUS
        try:
            name, _, password = base64.b64decode(token.strip(), validate=True).partition(b":")
            user = name.decode()
            hashed = self.hashes.get(user)
            is_right = await self._matches(hashed or self._unknown, password, scheduler)
        except (binascii.Error, ValueError):
            return ANONYMOUS
        return user if is_right and hashed is not None else ANONYMOUS

    async def _matches(self, hashed: bytes, password: bytes, scheduler: Scheduler) -> bool:
        if is_bcrypt(hashed):
            try:
                return await trio.to_thread.run_sync(
                    matches, hashed, password, abandon_on_cancel=True, limiter=self._threads
                )
            except RuntimeError as error:
                raise UpstreamError(503, f"cannot check a password: {error}") from error
        # In a thread, these would hold the interpreter lock after each system call of the reactor.
        steps = match_in_steps(hashed, password)
        while (is_right := await scheduler.run(steps.__next__, Stage.ADMITTED)) is None:
            pass
        return is_right
