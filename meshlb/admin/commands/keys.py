"""The `meshlb keys` commands, which change the cluster's secrets and wait for all members.

A rotation has three steps: `install` a new secret everywhere, `use` it to seal (encrypt), and
`remove` the old one. `meshlb.cluster.secrets` has the rules for when each step is safe.

Each member reports its `KeyringState`: which secrets it holds, and with which one it seals. A
command counts as acknowledged once that report shows its effect.

Spec: protocol/spec/sealing.md, "Commands".
"""

import contextlib
import math
import os
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from meshlb.admin.refusals import after_change
from meshlb.cluster.asking import Waiter
from meshlb.cluster.mesh import Mesh
from meshlb.cluster.secrets import MANAGE_SECRETS_FILE_FLAG, ClusterKeys, members_needing_secret
from meshlb.errors import AdminError, KeyCommandError
from meshlb.model import CLUSTER_SECRET_BYTES, ClusterSecret, KeyId, MemberState, NodeName
from meshlb.views import KeyStep, KeyView, TheftView
from meshlb.wire.messages import KeyOverride, KeyringState
from meshlb.wire.seal import key_id_of

LIVE_STATES: Final = (MemberState.ALIVE, MemberState.SUSPECT)

ACK_S_MAX: Final = 3.0
"""How long a command waits for all live members to acknowledge it."""

STEP_S_MAX: Final = 15.0
"""How long each step of `rotate` waits for the members; then the rotation stops."""

ACK_POLL_S: Final = 0.01


class KeyCommands:
    """The key commands of one node; a node without a cluster refuses all of them."""

    def __init__(
        self,
        mesh: Mesh,
        *,
        cookie_lifetime_s: Callable[[], float],
        clock_ahead_s: Callable[[NodeName], float | None],
    ) -> None:
        """Store the dependencies.

        `cookie_lifetime_s` returns how long a cookie stays valid if its client does not return.
        `clock_ahead_s` returns how far the clock of a member is ahead, if that is known.
        """
        self._mesh = mesh
        self._cookie_lifetime_s = cookie_lifetime_s
        self._clock_ahead_s = clock_ahead_s

    def all(self) -> tuple[KeyView, ...]:
        """Return the cluster's secrets; the one with which this node seals comes first."""
        keys = self._mesh.keys
        if keys is None:
            return ()
        members = self._expected_members()
        return tuple(
            KeyView(
                id=key_id.hex(),
                sealing=key_id == keys.keyring.key_ids[0],
                members={
                    name: _key_state_at(keys.report_of(name), key_id) for name in sorted(members)
                },
            )
            for key_id in keys.known_key_ids(members)
        )

    async def install(self, secret: ClusterSecret) -> KeyStep:
        """Distribute `secret` to all members, and wait briefly for their acknowledgements."""
        keys = self._cluster_keys()
        with _as_admin_errors():
            key_id = keys.install(secret, self._expected_members())
        return await self._collect_acks(key_id, lambda report: key_id in report.held)

    async def use(self, key_id: KeyId, *, force: bool) -> KeyStep:
        """Make all members seal with a secret; refuse while a live member lacks it."""
        keys = self._cluster_keys()
        if not force and key_id in keys.keyring.key_ids:
            # The install may have been done at another node, so wait for the members' reports.
            await self._wait_until_applied(lambda report: key_id in report.held)
        with _as_admin_errors():
            keys.use(key_id, live=self._members_in(*LIVE_STATES), force=force)
        return await self._collect_acks(key_id, lambda report: report.sealing == key_id)

    async def remove(self, key_id: KeyId, *, force: bool) -> KeyStep:
        """Make all members forget a secret; refuse while a member may still need it."""
        keys = self._cluster_keys()
        # The first id is that of the secret which seals, and `keys.remove` refuses to remove it.
        if not force and key_id in keys.keyring.key_ids[1:]:
            await self._wait_until_applied(lambda report: report.sealing != key_id)
            self._refuse_if_cookies_need(key_id, keys.replacement_of(key_id))
        with _as_admin_errors():
            keys.remove(key_id, members=self._expected_members(), force=force)
        return await self._collect_acks(key_id, lambda report: key_id not in report.held)

    async def rotate(self, new_secret: ClusterSecret | None, *, force: bool) -> KeyStep:
        """Replace all secrets with `new_secret`, or with a random one; existing cookies stay valid.

        With `force`, proceed even if members are unreachable, or cannot update their secrets files.
        """
        keys = self._cluster_keys()
        self._refuse_unless_all_can_rotate(force=force)
        secret = new_secret or ClusterSecret(os.urandom(CLUSTER_SECRET_BYTES))
        old_secrets = {key_id_of(old): old for old in keys.keyring.secrets if old != secret}

        # Install the new secret, have each member save it in its `secrets_file`, and use it.
        with _as_admin_errors():
            new_id = keys.install(secret, self._expected_members())
        with after_change(), _as_admin_errors():
            # From now on, each member keeps its `secrets_file` up to date itself.
            keys.take_over_files()
            try:
                await self._await_step_or_stop(
                    lambda report: new_id in report.held and _updates_secrets_file(report)
                )
                if not force:
                    self._refuse_unless_in_files(new_id)
            except AdminError:
                if new_secret is None:  # A further attempt makes another random secret.
                    keys.remove(new_id, members=(), force=True)
                raise
            keys.use(new_id, live=self._members_in(*LIVE_STATES), force=False)
            await self._await_step_or_stop(lambda report: report.sealing == new_id)

            # Drop all other secrets. The members may have changed during the waits.
            self._refuse_unless_all_can_rotate(force=force)
            # Some secrets may be configured at other members only.
            for key_id in {*keys.known_key_ids(self._expected_members())} - {*keys.keyring.key_ids}:
                keys.remove(key_id, members=(), force=True)
            keys.retire(old_secrets.values())  # Unlike `remove`, this keeps their cookies valid.
            return await self._collect_acks(
                new_id, lambda report: old_secrets.keys().isdisjoint(report.held)
            )

    def _refuse_unless_all_can_rotate(self, *, force: bool) -> None:
        live = {member.name for member in self._mesh.members() if member.is_live}
        if (unreachable := self._expected_members() - live) and not force:
            remedy = "start it, or run `meshlb forget` if it will not return"
            raise _rotation_stopped(
                "in_use", unreachable, f"a member that is away would be locked out; {remedy}"
            )

    def _refuse_unless_in_files(self, new_id: KeyId) -> None:
        if names := self._not_applied_by(lambda report: new_id in report.in_file, *LIVE_STATES):
            raise _rotation_stopped(
                "not_in_file",
                names,
                "the node cannot write a `secrets_file`, so it would be locked out if it lost its"
                " data_dir. Add a new secret to each configuration yourself, reload, and give it to"
                " `meshlb keys rotate secret -`; or use --force",
            )

    async def _await_step_or_stop(self, has_applied: Callable[[KeyringState], bool]) -> None:
        """Wait until all live members have applied a step of `rotate`, or raise `AdminError`."""
        await self._wait_until_applied(has_applied, STEP_S_MAX)
        if names := self._not_applied_by(has_applied, *LIVE_STATES):
            remedy = "see `meshlb status`, and then run the command again"
            raise _rotation_stopped("not_installed", names, f"a step was not confirmed; {remedy}")

    async def recover_from_theft(
        self, new_id: KeyId, *, force: bool, push: int | None
    ) -> TheftView:
        """Wait for the replacement of stolen secrets, and return how far it has come.

        The node stays in lockdown, in which it refuses such commands as pushes and backups, until
        the members have the new secret, and it has dropped the stolen ones.

        Args:
            new_id: the id of the new secret, which the command has written to this node's files.
            force: drop the stolen secrets now, although members lack the new one.
            push: the number of this node's last configuration push, for the response.
        """
        keys = self._mesh.keys
        # Once the theft has been dealt with, the new secret is the one that seals.
        if keys is None or new_id != (keys.theft.new_id if keys.theft else keys.keyring.key_ids[0]):
            message = "this node does not use that folder; check --admin and --folder"
            raise AdminError(409, "other_node", message)
        if force:
            keys.end_theft(needed_by=())

        def waiting_for() -> tuple[NodeName, ...]:
            return keys.members_lacking_new_secret(members_needing_secret(self._mesh.membership))

        # Respond at once if members lack the new secret, as the operator has to bring it to them.
        await Waiter().until(
            lambda: bool(waiting_for()) or not keys.is_locked_down,
            timeout_s=STEP_S_MAX,
            poll_s=ACK_POLL_S,
        )
        # Wait for the node's pending writes to its disk, unless that is considered hung.
        await self._mesh.disk.wait()
        return TheftView(
            id=new_id.hex(), done=not keys.is_locked_down, waiting_for=waiting_for(), push=push
        )

    def _expected_members(self) -> frozenset[NodeName]:
        """Return the live and dead members and all voters, since any of them may come back.

        Voters count towards the majority, and are remembered across restarts.
        """
        return frozenset(
            (*self._mesh.membership.voters, *self._members_in(*LIVE_STATES, MemberState.DEAD))
        )

    def _refuse_if_cookies_need(self, key_id: KeyId, replacement: KeyOverride | None) -> None:
        """Refuse while clients may still return with cookies that this secret has sealed.

        `replacement` is the `use` command that has chosen another secret in its place, if any.
        """
        if replacement is None:
            return
        # The command's timestamp is by the clock of the node that got it. It is corrected only if
        # that clock is behind: one that is ahead may have jumped since then.
        behind_s = max(0.0, -(self._clock_ahead_s(replacement.by) or 0.0))
        left_s = replacement.stamp_ms / 1_000 + behind_s + self._cookie_lifetime_s() - time.time()
        if left_s > 0:
            raise AdminError(
                409,
                "in_use",
                f"clients still have cookies sealed with the secret {key_id.hex()} and would lose"
                f" their backends: remove it in {math.ceil(left_s / 60)} min, or by force now",
            )

    def _cluster_keys(self) -> ClusterKeys:
        """Return the cluster's secrets; refuse without a cluster, or while they count as stolen."""
        if self._mesh.keys is None:
            raise AdminError(
                409, "alone", "this node is not part of a cluster, so it has no cluster secrets"
            )
        self._mesh.keys.refuse_in_lockdown()
        return self._mesh.keys

    async def _wait_until_applied(
        self, has_applied: Callable[[KeyringState], bool], timeout_s: float = ACK_S_MAX
    ) -> None:
        """Wait until `has_applied` is true for the report of each live member, or for `timeout_s`.

        This is also called before a command. The previous command may have been given at another
        node, which has got the members' reports earlier than this one.
        """
        await Waiter().until(
            lambda: not self._not_applied_by(has_applied, *LIVE_STATES),
            timeout_s=timeout_s,
            poll_s=ACK_POLL_S,
        )

    def _not_applied_by(
        self, has_applied: Callable[[KeyringState], bool], *states: MemberState
    ) -> set[NodeName]:
        """Return the members in `states` whose report is missing, or does not show the command."""
        keys = self._cluster_keys()
        return {
            name
            for name in self._members_in(*states)
            if (report := keys.report_of(name)) is None or not has_applied(report)
        }

    async def _collect_acks(
        self, key_id: KeyId, has_applied: Callable[[KeyringState], bool]
    ) -> KeyStep:
        """Wait briefly for the members to apply a command, and return which of them have."""
        await self._mesh.disk.wait()  # The others get the command only once it is saved here.
        await self._wait_until_applied(has_applied)
        waiting_for = self._not_applied_by(has_applied, *LIVE_STATES)
        away = self._not_applied_by(has_applied, MemberState.DEAD)
        done = set(self._members_in(*LIVE_STATES, MemberState.DEAD)) - waiting_for - away
        return KeyStep(
            id=key_id.hex(),
            acknowledged=tuple(sorted(done)),
            waiting_for=tuple(sorted(waiting_for)),
            away=tuple(sorted(away)),
        )

    def _members_in(self, *states: MemberState) -> list[NodeName]:
        return [member.name for member in self._mesh.members() if member.state in states]


@contextlib.contextmanager
def _as_admin_errors() -> Iterator[None]:
    """Convert a refused command into an `AdminError`: 404 for an unknown key, otherwise 409."""
    try:
        yield
    except KeyCommandError as error:
        status = 404 if error.code == "unknown_key" else 409
        raise AdminError(status, error.code, str(error)) from error


def _rotation_stopped(code: str, members: Iterable[NodeName], reason: str) -> AdminError:
    return AdminError(409, code, f"the rotation stopped at {', '.join(sorted(members))}: {reason}")


def _updates_secrets_file(report: KeyringState) -> bool:
    """Return whether a member has agreed to keep its `secrets_file` up to date.

    That flag is replicated as the removal of a dummy key.
    """
    return any(removal.key_id == MANAGE_SECRETS_FILE_FLAG for removal in report.removed)


def _key_state_at(report: KeyringState | None, key_id: KeyId) -> str:
    """Return the word that `meshlb keys list` shows for a secret at the member of `report`."""
    if report is None:
        return "unknown"
    if report.sealing == key_id:
        return "sealing"
    return "held" if key_id in report.held else "missing"
