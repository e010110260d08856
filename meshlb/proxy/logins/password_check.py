"""Checks the passwords of Basic authentication (RFC 7617), for routes and forward proxies.

A password hash is slow to compute on purpose, so only a few are computed at a time. bcrypt runs in
a thread. The other algorithms need the interpreter, so they run on the event loop in short steps.
The result is cached under a keyed hash that is useless outside this process. Passwords are never
stored.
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

CACHED_MAX: Final = 16_384
"""The most credentials in each of the two caches, for valid and for wrong credentials."""

ANONYMOUS: Final = ""
"""The user name that stands for missing or wrong credentials."""

_DUMMY_HASH: Final = bcrypt.hashpw(b"", bcrypt.gensalt(5))
"""The hash that passwords are checked against if a file has no users; see `Users._dummy_hash`."""


def users_in(file: Path, before: Users | None) -> Users:
    """Return the users in `file`. Return `before`, with its cached results, if none has changed.

    Raises:
        ValueError: the file cannot be used.
    """
    hashes = read_users(file)
    return before if before is not None and before.hashes == hashes else Users(hashes)


class PasswordCheck(NamedTuple):
    """A password that has to be checked against `users` to decide whether its client may stay."""

    users: Users
    credentials: bytes


class _CheckSlots:
    """A semaphore that lets `CHECKS_MAX` password checks run at a time.

    Its waiters are in an `AdaptiveQueue`, which favours the newest ones when clients are giving up.
    """

    def __init__(self) -> None:
        self._free_slots = CHECKS_MAX
        self._waiting: AdaptiveQueue[trio.Event] = AdaptiveQueue()

    @asynccontextmanager
    async def hold(self) -> AsyncIterator[None]:
        """Hold the semaphore in the block. A cancellation counts as a client that has given up."""
        waiter = trio.Event()
        self._waiting.join(waiter, trio.current_time())
        self._wake_next()
        try:
            await waiter.wait()
            yield
        except trio.Cancelled:
            self._waiting.note_loss()
            raise
        finally:
            if self._waiting.leave(waiter) is None:  # It had left the queue, so it holds a slot.
                self._free_slots += 1
            self._wake_next()

    def _wake_next(self) -> None:
        """Wake the next waiter, if there is one and a slot is free."""
        if self._free_slots and self._waiting:
            self._free_slots -= 1
            waiter = self._waiting.choose(trio.current_time())
            self._waiting.leave(waiter)
            waiter.set()


class Users:
    """The users in one `users_file`, and a cache of the credentials that have been checked."""

    def __init__(self, hashes: Mapping[str, bytes]) -> None:
        """Take the password `hashes` by user name; see `read_users`."""
        self.hashes = hashes
        self._dummy_hash = next(iter(hashes.values()), _DUMMY_HASH)
        """The hash checked for unknown names, so that timing does not reveal which names exist."""
        self._digest_key = secrets.token_bytes(32)
        self._valid: dict[bytes, str] = {}
        """The user's name for valid credentials, by their `_digest`."""
        self._wrong: dict[bytes, str] = {}
        """`ANONYMOUS` for wrong credentials, kept apart so that they cannot evict valid ones."""
        self._running_checks: dict[bytes, trio.Event] = {}
        """The checks in progress, by digest. Each event is set when its check ends."""
        self._check_slots = _CheckSlots()
        self._threads = trio.CapacityLimiter(CHECKS_MAX)

    def cached_user(self, credentials: bytes | None) -> str | None:
        """Return the cached user with `credentials`, or None if `check` has to verify them.

        The user is `ANONYMOUS` if they are missing, or known to be wrong.

        Args:
            credentials: the value of Authorization or Proxy-Authorization.
        """
        if not credentials:
            return ANONYMOUS
        digest = self._digest(credentials)
        return self._valid.get(digest) or self._wrong.get(digest)

    async def check(self, credentials: bytes, scheduler: Scheduler) -> str:
        """Verify `credentials`, and return their user, or `ANONYMOUS` if they are wrong.

        Concurrent calls with the same credentials share one check.

        Raises:
            UpstreamError: 503, because too many others are waiting, or no thread can start.
        """
        digest = self._digest(credentials)
        while (user := self._valid.get(digest, self._wrong.get(digest))) is None:
            running_check = self._running_checks.get(digest)
            if running_check is not None:
                # Look again afterwards: that check may be cancelled, and leave no result.
                await running_check.wait()
                continue
            if len(self._running_checks) >= WAITING_MAX:
                raise UpstreamError(503, "too many passwords are waiting to be checked")
            self._running_checks[digest] = trio.Event()
            try:
                async with self._check_slots.hold():
                    name = await self._user_of(credentials, scheduler)
                keep_newest(self._valid if name else self._wrong, digest, name, CACHED_MAX)
            finally:
                self._running_checks.pop(digest).set()
        return user

    def proof_of(self, name: str) -> tuple[str, bytes] | tuple[()]:
        """Return (name, password hash) as proof of a login, or () if there is no such user.

        The proof is valid until the password changes; see `recheck`.
        """
        hashed = self.hashes.get(name)
        return () if hashed is None else (name, hashed)

    def recheck(
        self, proof: Sequence[str | bytes | None], credentials: bytes | None
    ) -> bool | PasswordCheck:
        """Return whether a client that was admitted earlier is still one of these users.

        A `proof` with the user's current hash suffices. If the hash has changed, the password may
        still be right, so `credentials` decide. If their result is not cached, return the
        `PasswordCheck` that the caller has to run.
        """
        if len(proof) == 2:  # It is a user name and a hash, from `proof_of`.
            hashed = self.hashes.get(str(proof[0]))
            if hashed is None:
                return False  # The user has been removed.
            if hashed == proof[1]:
                return True
        user = self.cached_user(credentials)
        if user is None:
            return PasswordCheck(self, credentials or b"")
        return user != ANONYMOUS

    def _digest(self, credentials: bytes) -> bytes:
        return hashlib.blake2b(credentials, key=self._digest_key, digest_size=16).digest()

    async def _user_of(self, credentials: bytes, scheduler: Scheduler) -> str:
        """Return the user with this name and password, or `ANONYMOUS`."""
        scheme, _, token = credentials.partition(b" ")
        if scheme.lower() != b"basic":
            return ANONYMOUS
        try:
            name, _, password = base64.b64decode(token.strip(), validate=True).partition(b":")
            user = name.decode()
            hashed = self.hashes.get(user)
            is_right = await self._matches(hashed or self._dummy_hash, password, scheduler)
        except binascii.Error, ValueError:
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
        # The other algorithms hold the GIL. In a thread they would delay the event loop after each
        # of its system calls, so they run here in steps, which yield None until the result is
        # known.
        steps = match_in_steps(hashed, password)
        # The scheduler spreads the steps over the event loop. `ADMITTED` is its priority for the
        # work of a request that has been read.
        while (is_right := await scheduler.run(steps.__next__, Stage.ADMITTED)) is None:
            pass
        return is_right
