"""Commands that change the cluster's secrets: sent to all members, and awaited.

A rotation has three steps: `install` a new secret everywhere, `use` it to seal (encrypt), and
`remove` the old one. `meshlb.cluster.secrets` has the rules for when each step is safe.

Spec: protocol/spec/sealing.md, "Commands".
"""

import contextlib
import math
import os
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from meshlb.cluster.asking import Waiter
from meshlb.cluster.mesh import Mesh
from meshlb.cluster.secrets import FILES_FOLLOW, ClusterKeys, members_with_secret
from meshlb.errors import AdminError, KeyCommandError
from meshlb.model import CLUSTER_SECRET_BYTES, ClusterSecret, KeyId, MemberState, NodeName
from meshlb.views import KeyStep, KeyView, TheftView
from meshlb.wire.messages import KeyOverride, KeyringState
from meshlb.wire.seal import key_id_of
from meshlb.wire.versions import Feature

LIVE: Final = (MemberState.ALIVE, MemberState.SUSPECT)

ACK_S_MAX: Final = 3.0
"""How long a command waits for all live members to acknowledge it."""

STEP_S_MAX: Final = 15.0
"""How long a step of a whole rotation waits for the members; then the rotation stops."""

ACK_POLL_S: Final = 0.01


class KeyCommands:
    """The key commands of one node; a node without a cluster refuses all of them."""

    def __init__(
        self,
        mesh: Mesh,
        *,
        cookies_last_s: Callable[[], float] = lambda: 0.0,
        ahead_s: Callable[[NodeName], float | None] = lambda member: None,
    ) -> None:
        """Store the dependencies.

        `cookies_last_s` returns how long a cookie stays valid if its client does not return.
        `ahead_s` returns how far the clock of a member is ahead, if that is known.
        """
        self._mesh = mesh
        self._cookies_last_s = cookies_last_s
        self._ahead_s = ahead_s

    def all(self) -> tuple[KeyView, ...]:
        """Return the cluster's secrets; the one with which this node seals comes first."""
        keys = self._mesh.keys
        if keys is None:
            return ()
        members = self._expected()
        return tuple(
            KeyView(
                id=key_id.hex(),
                sealing=key_id == keys.keyring.key_ids[0],
                members={name: _use_of(keys.report(name), key_id) for name in sorted(members)},
            )
            for key_id in keys.known(members)
        )

    async def install(self, secret: ClusterSecret) -> KeyStep:
        """Distribute `secret` to all members, and wait briefly for their acknowledgements."""
        keys = self._cluster_keys()
        with _refusals():
            key_id = keys.install(secret, self._expected())
        return await self._acknowledged(key_id, lambda report: key_id in report.held)

    async def use(self, key_id: KeyId, *, force: bool) -> KeyStep:
        """Make all members seal with a secret; refuse while a live member lacks it."""
        keys = self._cluster_keys()
        if not force and key_id in keys.keyring.key_ids:
            await self._followed(lambda report: key_id in report.held)
        with _refusals():
            keys.use(key_id, live=self._names_of(*LIVE), force=force)
        return await self._acknowledged(key_id, lambda report: report.sealing == key_id)

    async def remove(self, key_id: KeyId, *, force: bool) -> KeyStep:
        """Make all members forget a secret; refuse while a member may still need it."""
        keys = self._cluster_keys()
        if not force and key_id in keys.keyring.key_ids[1:]:
            await self._followed(lambda report: report.sealing != key_id)
            self._refuse_for_cookies(key_id, keys.replacement_of(key_id))
        with _refusals():
            keys.remove(key_id, members=self._expected(), force=force)
        return await self._acknowledged(key_id, lambda report: key_id not in report.held)

    async def rotate(self, given: ClusterSecret | None, *, force: bool) -> KeyStep:
        """Replace all secrets with `given`, or with a random one; existing cookies stay valid.

        With `force`, proceed even if members are away or cannot update their secrets files.
        """
        keys = self._cluster_keys()
        self._refuse_unless_all_can_rotate(force=force)
        secret = given or ClusterSecret(os.urandom(CLUSTER_SECRET_BYTES))
        older = {key_id_of(each): each for each in keys.keyring.secrets if each != secret}
        with _refusals():
            new = keys.install(secret, self._expected())
            keys.take_over_files()
            try:
                await self._require(lambda report: new in report.held and _updates_file(report))
                if not force:
                    self._refuse_unless_in_files(new)
            except AdminError:
                if given is None:
                    keys.remove(new, members=(), force=True)
                raise
            keys.use(new, live=self._names_of(*LIVE), force=False)
        await self._require(lambda report: report.sealing == new)
        self._refuse_unless_all_can_rotate(force=force)
        with _refusals():  # Some secrets may be configured at other members only.
            for key_id in {*keys.known(self._expected())} - {*keys.keyring.key_ids}:
                keys.remove(key_id, members=(), force=True)
        keys.retire(older.values())
        return await self._acknowledged(new, lambda report: older.keys().isdisjoint(report.held))

    def _refuse_unless_all_can_rotate(self, *, force: bool) -> None:
        live = {it.name: it.versions.features for it in self._mesh.members() if it.is_live}
        if older := [name for name in live if Feature.COOKIE_KEYS not in live[name]]:
            remedy = "upgrade first, or use `meshlb keys install`, `use` and `remove`"
            raise _stopped("older_release", older, f"releases up to 0.4.1 cannot do this; {remedy}")
        if (away := self._expected() - live.keys()) and not force:
            remedy = "start it, or run `meshlb forget` if it will not return"
            raise _stopped("in_use", away, f"a member that is away would be locked out; {remedy}")

    def _refuse_unless_in_files(self, new: KeyId) -> None:
        if names := self._lacking(lambda report: new in report.in_file, *LIVE):
            raise _stopped(
                "not_in_file",
                names,
                "the node cannot write a `secrets_file`, so it would be locked out if it lost its"
                " data_dir. Add a new secret to each configuration yourself, reload, and give it to"
                " `meshlb keys rotate secret -`; or use --force",
            )

    async def _require(self, has_followed: Callable[[KeyringState], bool]) -> None:
        await self._followed(has_followed, STEP_S_MAX)
        if names := self._lacking(has_followed, *LIVE):
            remedy = "see `meshlb status`, and then run the command again"
            raise _stopped("not_installed", names, f"a step was not confirmed; {remedy}")

    async def theft(self, new: KeyId, *, force: bool, push: int | None) -> TheftView:
        """Return how far the replacement of stolen secrets is; with `force`, wait for no member."""
        keys = self._mesh.keys
        if keys is None or new != (keys.theft.new_id if keys.theft else keys.keyring.key_ids[0]):
            message = "this node does not use that folder; check --admin and --folder"
            raise AdminError(409, "other_node", message)
        if force:
            keys.end_theft(needed_by=())

        def waiting_for() -> tuple[NodeName, ...]:
            return keys.waiting_for(members_with_secret(self._mesh.membership))

        await Waiter().until(
            lambda: bool(waiting_for()) or not keys.is_locked_down,
            timeout_s=STEP_S_MAX,
            poll_s=ACK_POLL_S,
        )
        await self._mesh.disk.wait()
        return TheftView(
            id=new.hex(), done=not keys.is_locked_down, waiting_for=waiting_for(), push=push
        )

    def _expected(self) -> frozenset[NodeName]:
        """Return the live and dead members and all voters, since any of them may come back."""
        return frozenset((*self._mesh.membership.voters, *self._names_of(*LIVE, MemberState.DEAD)))

    def _refuse_for_cookies(self, key_id: KeyId, replacement: KeyOverride | None) -> None:
        """Refuse while clients may still return with cookies that this secret has sealed."""
        if replacement is None:
            return
        # Only a clock that is behind is corrected: one that is ahead may have jumped since then.
        behind_s = max(0.0, -(self._ahead_s(replacement.by) or 0.0))
        left_s = replacement.stamp_ms / 1_000 + behind_s + self._cookies_last_s() - time.time()
        if left_s > 0:
            raise AdminError(
                409,
                "in_use",
                f"clients still have cookies sealed with the secret {key_id.hex()} and would lose"
                f" their backends: remove it in {math.ceil(left_s / 60)} min, or by force now",
            )

    def _cluster_keys(self) -> ClusterKeys:
        if self._mesh.keys is None:
            raise AdminError(
                409, "alone", "this node is not part of a cluster, so it has no cluster secrets"
            )
        self._mesh.keys.refuse_in_lockdown()
        return self._mesh.keys

    async def _followed(
        self, has_followed: Callable[[KeyringState], bool], timeout_s: float = ACK_S_MAX
    ) -> None:
        """Wait until all live members have carried out a command, or for `timeout_s`.

        Also called before a command: the previous one may have been given at another node, which
        has heard from members that this node has not heard from yet.
        """
        await Waiter().until(
            lambda: not self._lacking(has_followed, *LIVE), timeout_s=timeout_s, poll_s=ACK_POLL_S
        )

    def _lacking(
        self, has_followed: Callable[[KeyringState], bool], *states: MemberState
    ) -> set[NodeName]:
        keys = self._cluster_keys()
        return {
            name
            for name in self._names_of(*states)
            if (report := keys.report(name)) is None or not has_followed(report)
        }

    async def _acknowledged(
        self, key_id: KeyId, has_followed: Callable[[KeyringState], bool]
    ) -> KeyStep:
        """Wait as `_followed` does, and list the members that have carried out the command."""
        await self._mesh.disk.wait()  # Only then do the others hear of the command.
        await self._followed(has_followed)
        waiting_for = self._lacking(has_followed, *LIVE)
        away = self._lacking(has_followed, MemberState.DEAD)
        done = set(self._names_of(*LIVE, MemberState.DEAD)) - waiting_for - away
        return KeyStep(
            id=key_id.hex(),
            acknowledged=tuple(sorted(done)),
            waiting_for=tuple(sorted(waiting_for)),
            away=tuple(sorted(away)),
        )

    def _names_of(self, *states: MemberState) -> list[NodeName]:
        return [member.name for member in self._mesh.members() if member.state in states]


@contextlib.contextmanager
def _refusals() -> Iterator[None]:
    """Convert a refused command into an `AdminError`: 404 for an unknown key, otherwise 409."""
    try:
        yield
    except KeyCommandError as error:
        status = 404 if error.code == "unknown_key" else 409
        raise AdminError(status, error.code, str(error)) from error


def _stopped(code: str, members: Iterable[NodeName], reason: str) -> AdminError:
    return AdminError(409, code, f"the rotation stopped at {', '.join(sorted(members))}: {reason}")


def _updates_file(report: KeyringState) -> bool:
    return any(each.key_id == FILES_FOLLOW for each in report.removed)


def _use_of(report: KeyringState | None, key_id: KeyId) -> str:
    if report is None:
        return "unknown"
    if report.sealing == key_id:
        return "sealing"
    return "held" if key_id in report.held else "missing"
