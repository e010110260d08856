"""Coordinates `meshlb push`: all live members switch to another configuration file, or none does.

The node that receives the command runs a two-phase commit. It proposes the file; every live member
tries it out, and keeps what it has prepared; and then the file is put in force by changing a
replicated value, on which a majority agrees. The members' side is `meshlb.node.config.common_file`.

`push` runs these steps: `_validate` validates the file at this node, `_propose` stores it in the
replicated value, `_await_prepared` waits for the votes, `_commit` or `_abort` decides, and
`_await_applied` waits for the members to switch. `preview`, the dry run, always aborts.
Going back is a push of a configuration from `push_history`.

Files that the configuration names, such as certificates, travel with it as attachments. Dead
members catch up when they return. Witnesses, which count towards the majority but serve no clients,
get no pushes.

Decision: docs/adr/0039-the-nodes-agree-on-one-file.md.
"""

import contextlib
import math
import os
import secrets
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import structlog
import trio

from meshlb.cluster.asking import Waiter, truncate_errors
from meshlb.cluster.membership.member_changes import why_minority
from meshlb.cluster.membership.tags import Tag
from meshlb.cluster.mesh import Mesh
from meshlb.config import paths
from meshlb.config.attached_files import attachments_named_in
from meshlb.config.changes import OPTIONS_COPIED_TO_WITNESS
from meshlb.config.listed_addresses import floating_addresses_in
from meshlb.config.named_files import plain_path
from meshlb.config.stored_files import migrated_files
from meshlb.core.configuration import common_file
from meshlb.core.configuration.common_file import (
    MAIN_FILE_LABEL,
    AgreedFile,
    AttachedFile,
    PushedFile,
)
from meshlb.errors import AdminError, ConfigError, StoreError, ValuesError
from meshlb.files.disk_threads import in_own_thread
from meshlb.model import BootId, MemberState, NodeName
from meshlb.node.addresses.new_addresses import AddressConflict, NewAddressCheck
from meshlb.node.config.common_file import (
    NEEDS_UPGRADE_MESSAGE,
    SKIPPED_MESSAGE,
    FileVote,
    ProposalReply,
    PushParticipant,
    RunningConfig,
)
from meshlb.node.config.comparison import REDIS_PASSWORD
from meshlb.node.config.earlier_states import deliberate_reverts, parse_push, revived_credentials
from meshlb.node.config.push_effects import TRUNCATION_MARK, PushEffects
from meshlb.node.config.push_history import PUSHES_MAX, HistoryEntry, PushHistory
from meshlb.node.config.pushed_files import with_current_credentials
from meshlb.node.config.pushed_includes import included_in
from meshlb.text.name_lists import shortened_list
from meshlb.text.saved_files import text_of
from meshlb.views import NodeChangesView, PushPreviewView, PushView

TRIAL_S_MAX: Final = 75.0
"""How long members may take to try out the file: they run health checks on new backends first, and
one check may take a minute."""

NOT_CHECKED: Final = "not_checked"
"""The code of a refusal because a member is silent or slow, which says nothing about the file."""

REPORT_TIMEOUT_S: Final = 5.0
"""How long to wait for members that have not reported their configuration. Every member does so as
soon as there is a stream to it; one that has not by then does not support pushes."""

RESEND_EVERY_S: Final = 1.0
"""How often to repeat the proposal to members that have not voted yet: a stream may have broken."""

COMMIT_S_MAX: Final = 15.0
"""How long to try to find out whether the file is in force if the majority is lost meanwhile."""

ABORT_S_MAX: Final = 3.0
"""How long to try to withdraw a file that was not accepted."""

REFUSAL_GRACE_S: Final = 3.0
"""How long to wait for the other members once one has refused the file, to report their faults
too."""

APPLY_S_MAX: Final = 15.0
"""How long to wait for members to apply the file; then the response lists those that have not."""

HISTORY_S_MAX: Final = 3.0
"""How long a push waits for the history to be written."""

PUSH_ID_BYTES: Final = 16

EARLIER_PUSH_REASON: Final = "it runs the file of an earlier push"

log = structlog.get_logger("meshlb.configuration")


class ConfigPusher:
    """Coordinates the pushes that operators send to this node, one at a time.

    It also tells the status which members do not run the last push. An instance lasts for one
    membership of the node in its cluster.

    Attributes:
        participant: this node's own part in pushes, which also receives the members' reports.
        new_addresses: finds the machines that already use a floating address which a push adds.
        waiting_for: the members for which the current push is waiting; None if there is no push.
    """

    def __init__(
        self,
        participant: PushParticipant,
        mesh: Mesh,
        releases: Tag,
        new_addresses: NewAddressCheck,
        history: PushHistory,
    ) -> None:
        """Push to the other members in `mesh`; `releases` holds the release that each one runs."""
        self.participant = participant
        self._mesh = mesh
        self._releases = releases
        self._history = history
        self.new_addresses = new_addresses
        self._replies: dict[tuple[NodeName, BootId], ProposalReply] = {}
        """The latest reply of each member. The key has the boot id, so a restarted member votes
        again.
        """
        self._effects: dict[NodeName, PushEffects] = {}
        """What the current push would change at each member."""
        self._push_id = b""
        """The id of the current push; empty if there is none."""
        self._based_on = AgreedFile()
        """The record with which the current push has been compared."""
        self._proposal_options = {"is_forced": False, "is_for_upgrade": False}
        self._waiter = Waiter()
        """Lets a push wait for a condition, which is checked again at each reply or report of a
        member.
        """
        self.waiting_for: tuple[NodeName, ...] | None = None
        participant.on_reply.subscribe(self._on_reply)
        participant.on_running_config.subscribe(self._waiter.wake)
        participant.on_effects.subscribe(self._on_effects)

    def _live_members(self) -> Mapping[NodeName, BootId]:
        """Return the live members with their boot ids, including this node."""
        # A boot id identifies one start of a member's process. `proxies` leaves out the witnesses.
        return {member.name: member.boot_id for member in self._mesh.proxies() if member.is_live}

    async def push(
        self,
        content: bytes,
        *,
        attachments: Mapping[str, bytes] = frozendict(),
        by: str,
        is_forced: bool,
        is_for_upgrade: bool,
        takes_addresses: bool = False,
        goes_back_to: int = 0,
    ) -> PushView:
        """Make all live members switch to `content`, or none.

        Args:
            content: the content of the configuration file.
            attachments: the contents of the attached files, by their names in the configuration.
            by: the name of the person who pushes.
            is_forced: push even if that undoes a manual change or a later push.
            is_for_upgrade: accept settings that need an upgrade; each node that needs one keeps its
                former configuration until then.
            takes_addresses: add floating addresses even if other machines answer for them,
                unless such an address is the permanent one of a member.
            goes_back_to: the number of the push from which `earlier_files` has taken the files.

        Raises:
            AdminError: nothing has changed; or the outcome is unknown, if the error says so.
        """
        with self._exclusive_push(is_forced=is_forced, is_for_upgrade=is_for_upgrade):
            file, included, documents = await self._validate(
                content, attachments, by=by, is_forced=is_forced, goes_back_to=goes_back_to
            )
            if conflicts := await self._address_conflicts(
                documents, takes_addresses=takes_addresses
            ):
                raise _refusal_error(conflicts)

            # The push in force may lack its entry, if 0.10.0 has made it.
            await self._add_to_history(self._based_on)
            previous_push = await self._propose(file, is_forced=is_forced)
            try:
                await self._await_prepared()
                agreed = await self._commit(file)
            except BaseException:
                await self._abort(file)
                raise
            self._send_proposal()  # A repeated proposal makes the members look up the decision.
            log.info(
                "the cluster accepted a configuration pushed by this user, under this serial"
                " number",
                number=agreed.number,
                by=by,
            )
            changed_by_fingerprint = await in_own_thread(file.changes_from, previous_push)
            await self._add_to_history(
                agreed, self._changes_at_members(changed_by_fingerprint.values())
            )

            # For the response, list the files that the push has removed or changed.
            removed_includes = (await in_own_thread(included_in, previous_push)).keys() - included
            changed_names = tuple(
                name
                for fingerprint, name in changed_by_fingerprint.items()
                # `replaced` has the fingerprints of the files that pushes have replaced or removed.
                if fingerprint in agreed.replaced or not self._is_unchanged_everywhere(name)
            )
            view = await self._await_applied(agreed, tuple(sorted(removed_includes)), changed_names)
            return replace(
                view,
                for_witnesses=self._changes_for_witnesses(documents[0], changed_names),
                has_changed=bool(changed_names or removed_includes) or self._may_affect_members(),
            )

    def _may_affect_members(self) -> bool:
        """Return False if all live members have reported that the current push changes nothing."""
        return any(
            name not in self._effects or self._effects[name].changes
            for name in self._live_members()
        )

    def _changes_at_members(self, new_files: Iterable[str]) -> tuple[str, ...]:
        """Return each line about what the current push changes at any member, once.

        If there is none, name the `new_files`, in which it differs from the previous push.
        """
        lines = [line for _, effects in sorted(self._effects.items()) for line in effects.changes]
        lines = lines or [f"{name}: new in this push, but already in force" for name in new_files]
        return truncate_errors(dict.fromkeys(lines), TRUNCATION_MARK)

    async def _add_to_history(
        self, agreed: AgreedFile, changes: tuple[str, ...] | None = None
    ) -> None:
        """Add the push in force to the history; if that fails, the next push does it."""
        with contextlib.suppress(ValuesError, StoreError), trio.move_on_after(HISTORY_S_MAX):
            await self._history.add(agreed, changes)

    async def history(self) -> list[HistoryEntry]:
        """Return the last pushes, the latest first; raise `AdminError` without a majority."""
        try:
            return await self._history.entries(await self.participant.read_agreed())
        except (ValuesError, StoreError) as error:
            raise _no_majority_error(str(error)) from None

    async def earlier_files(self, number: int) -> tuple[bytes, dict[str, bytes]]:
        """Return the main file and the included files of a push, or raise `AdminError`."""
        try:
            files = await self._history.files_of(number, await self.participant.read_agreed())
        except (ValuesError, StoreError) as error:
            raise _no_majority_error(str(error)) from None
        if files is None:
            raise AdminError(
                404,
                "unknown_push",
                f"expected one of the last {PUSHES_MAX} pushes, but found {number};"
                " `meshlb history` lists them",
            )
        content, included = files
        # Release 0.10.0 may have pushed lines that this one refuses.
        migrated = await in_own_thread(
            lambda: migrated_files({**included, MAIN_FILE_LABEL: content}, main=MAIN_FILE_LABEL)
        )
        return migrated.pop(MAIN_FILE_LABEL), migrated

    async def _address_conflicts(
        self, documents: Iterable[Mapping[str, Any]], *, takes_addresses: bool
    ) -> list[str]:
        """Return an error message for each new floating address that a machine already uses.

        Args:
            documents: the parsed TOML files of the push.
            takes_addresses: the operator wants the addresses anyway, so only a member's permanent
                address is an error.
        """
        addresses = [
            address for document in documents for address in floating_addresses_in(document)
        ]
        if addresses and (last_push := self.participant.agreed.file) is not None:
            # An address of the last push is not new, although it may still wait for an upgrade.
            _, last_documents = await in_own_thread(parse_push, last_push.content, {})
            addresses = [
                host for host in addresses if host not in floating_addresses_in(last_documents[0])
            ]
        return [
            f"cluster.addresses: expected an unused address, but {self._describe_conflict(clash)}"
            for clash in await self.new_addresses.conflicts(addresses)
            if clash.is_permanent or not takes_addresses
        ]

    def _describe_conflict(self, conflict: AddressConflict) -> str:
        """Return a message that says who uses an address, and what the operator can do."""
        host = conflict.host
        member = conflict.member
        if conflict.is_permanent:
            return (
                f"{host} is the only or primary address of {member} in its network. Remove it from"
                " the list, or first replace it on that machine"
            )
        if member is not None:
            return (
                f"{member} has {host}, and runs {self._release_of(member)}, which would remove it"
                " even if the machine needs it. Upgrade that node first; or take the address anyway"
                " with --take-addresses"
            )
        return (
            f"the machine {conflict.mac} answers for {host}. Remove it from the list; or take it"
            " anyway with --take-addresses, as under proxy ARP"
        )

    def _changes_for_witnesses(
        self, document: Mapping[str, Any], changed_files: Iterable[str]
    ) -> dict[str, tuple[str, ...]]:
        """Return, for each witness, the changes that it needs too, as witnesses get no pushes.

        Args:
            document: the parsed main file of the push.
            changed_files: the names of the files that the push changes.
        """
        witness_options = [f"cluster.{key}" for key in OPTIONS_COPIED_TO_WITNESS]
        lines = {
            line
            for effects in self._effects.values()
            for line in effects.changes_starting_with(*witness_options)
        }
        ca_files = {name for _, name in paths.find(document, "cluster.tls.ca")}
        lines |= {f"file {name}: replaced" for name in changed_files if name in ca_files}
        return {
            member.name: tuple(sorted(lines))
            for member in (self._mesh.members() if lines else ())
            if member.is_witness
            and (
                member.state is not MemberState.LEFT or member.name in self._mesh.membership.voters
            )
        }

    def _is_unchanged_everywhere(self, name: str) -> bool:
        """Return whether no live member has to write the file `name` for this push."""
        all_effects = [self._effects.get(member, PushEffects()) for member in self._live_members()]
        # A lone node may be where the file was edited, and would then have nothing to write.
        if name == MAIN_FILE_LABEL or len(all_effects) == 1:
            return False
        return not any(effects.may_write(self._relative_name(name)) for effects in all_effects)

    def _relative_name(self, name: str) -> str:
        """Return the name of an attachment as `PushEffects` spell it."""
        folder = self.participant.file.path.absolute().parent
        return os.path.relpath(folder / name, folder)

    async def preview(
        self,
        content: bytes,
        *,
        attachments: Mapping[str, bytes],
        by: str,
        is_forced: bool,
        takes_addresses: bool = False,
        goes_back_to: int = 0,
    ) -> PushPreviewView:
        """Have all live members try out a file as `push` does, and then withdraw it."""
        with self._exclusive_push(is_forced=is_forced, is_for_upgrade=True):
            file, _, documents = await self._validate(
                content, attachments, by=by, is_forced=is_forced, goes_back_to=goes_back_to
            )
            faults = await self._address_conflicts(documents, takes_addresses=takes_addresses)
            previous_push = await self._propose(file, is_forced=is_forced)
            try:
                await self._await_prepared()
            except AdminError as error:
                faults += error.faults
            finally:
                await self._abort(file)
            changed = await in_own_thread(file.changes_from, previous_push)

        written_files = [
            name for name in changed.values() if not self._is_unchanged_everywhere(name)
        ]
        effects_by_member = sorted(self._effects.items())
        faults += [
            f"{name}: {fault}"
            for name, member_effects in effects_by_member
            for fault in member_effects.obstacles
        ]
        nodes = {
            str(name): NodeChangesView(needs=node_effects.needs, changes=node_effects.changes)
            for name, node_effects in effects_by_member
        }
        return PushPreviewView(
            nodes=nodes,
            away=self._dead_members(),
            faults=tuple(faults),
            for_witnesses=self._changes_for_witnesses(documents[0], written_files),
        )

    async def wait_until_idle(self) -> None:
        """Wait for this node's push or dry run to end; raise `AdminError` after a timeout."""
        if not await self._waiter.until(
            lambda: self.waiting_for is None, timeout_s=TRIAL_S_MAX, poll_s=RESEND_EVERY_S
        ):
            raise _busy_error(self.participant.name)

    @contextlib.contextmanager
    def _exclusive_push(self, **options: bool) -> Iterator[None]:
        """Refuse other pushes at this node meanwhile; `options` go into the proposal."""
        if self.waiting_for is not None:
            raise _busy_error(self.participant.name)
        self.waiting_for = ()
        self._proposal_options = options
        try:
            yield
        finally:
            self.waiting_for = None
            self._push_id = b""

    def _dead_members(self) -> tuple[NodeName, ...]:
        return tuple(
            sorted(
                member.name for member in self._mesh.proxies() if member.state is MemberState.DEAD
            )
        )

    async def _validate(
        self,
        content: bytes,
        attached: Mapping[str, bytes],
        *,
        by: str,
        is_forced: bool,
        goes_back_to: int,
    ) -> tuple[PushedFile, list[str], list[dict[str, Any]]]:
        """Validate a push at this node, and make it the current one.

        Returns:
            (the packed and signed push, the names of its included files, its parsed TOML files).

        Raises:
            AdminError: the push is refused.
        """
        secret = None
        if self._mesh.keys is not None:
            self._mesh.keys.refuse_in_lockdown()
            # Read the secret now: a lockdown (while stolen cluster secrets are replaced) may begin
            # and end before the push is signed.
            secret = self._mesh.keys.keyring.secrets[0]
        if minority_reason := why_minority(self._mesh.membership):
            raise _no_majority_error(minority_reason)
        await self._await_reports()

        own_name = self.participant.name
        try:
            text_of(Path("the file"), content)  # Refuses a wrong encoding.
            config_path = self.participant.file.path
            attached = await in_own_thread(with_current_credentials, config_path, attached)
            included, documents = await in_own_thread(parse_push, content, attached)
            referenced = attachments_named_in(*documents)
            file = await self._new_push(
                content, attached, referenced, included, by=by, is_forced=is_forced
            )
            file = file._replace(goes_back_to=goes_back_to)
            if secret is not None:
                file = file.signed(secret)
            await self.participant.check(file, is_forced=is_forced)
            if unreferenced := attached.keys() - {*referenced, *included}:
                raise ValueError(
                    f"the configuration does not refer to {', '.join(sorted(unreferenced))}"
                )
        except ConfigError as error:
            raise _refusal_error(f"{own_name}: {fault}" for fault in error.faults) from None
        except ValueError as error:
            hint = (
                "; copy files to each node yourself, and push --without-files" if attached else ""
            )
            raise _refusal_error([f"{error}{hint}"]) from None
        except (ValuesError, StoreError) as error:
            raise _no_majority_error(str(error)) from None

        self._replies.clear()
        self._effects.clear()
        self._push_id = file.ident
        return file, included, documents

    async def _new_push(
        self,
        content: bytes,
        attached: Mapping[str, bytes],
        referenced: list[str],
        included: list[str],
        *,
        by: str,
        is_forced: bool,
    ) -> PushedFile:
        """Pack the operator's files together with what the push takes over from the last one."""
        self._based_on = await self.participant.read_agreed()
        attachments = self._with_previous_attachments(referenced, attached, is_forced=is_forced)
        file = await in_own_thread(
            lambda: PushedFile.of(
                secrets.token_bytes(PUSH_ID_BYTES),
                content,
                by=by,
                asked=self.participant.name,
                attachments=attachments,
                included=included,
            )
        )
        return file._replace(
            carried_over=tuple(sorted(attachments.keys() - attached)),
            superseded=self._still_superseded(attachments, attached, is_forced=is_forced),
        )

    def _with_previous_attachments(
        self, referenced: list[str], attached: Mapping[str, bytes], *, is_forced: bool
    ) -> dict[str, AttachedFile]:
        """Return the `attached` files, plus those of the last push that are still `referenced`.

        Members that have missed the last push need its attachments too.
        """
        last_push = self._based_on.file
        now_ms = self.participant.now_ms()
        previous = {} if last_push is None else last_push.attachments
        files = {name: AttachedFile(content, now_ms) for name, content in attached.items()}
        files |= {name: previous[name] for name in referenced if name in previous.keys() - attached}
        if is_forced:
            return files  # The new timestamps make members that are away give up their edits too.
        # A file whose content (`[0]`) is unchanged keeps its earlier timestamp.
        unchanged = {
            name for name in files.keys() & previous if files[name][0] == previous[name][0]
        }
        return files | {name: previous[name] for name in unchanged}

    def _still_superseded(
        self, attachments: Mapping[str, AttachedFile], sent: Container[str], *, is_forced: bool
    ) -> tuple[tuple[str, NodeName], ...]:
        """Return the notes on superseded attachments that a new push must keep.

        A note ends when the operator sends the file: with a new content, with `--force`, or with
        the content that this node runs. Otherwise the operator's copy is a stale one.
        """
        last_push = self._based_on.file
        if last_push is None:
            return ()
        files = self.participant.files
        previous = last_push.attachments
        differing_here = files.own.superseded_names
        notes = files.superseded_at_peers(last_push.ident) | dict(last_push.superseded)
        return tuple(
            (name, node)
            for name, node in notes.items()
            if name in attachments
            and attachments[name] == previous.get(name)
            and (name not in sent or (name in differing_here and not is_forced))
        )

    async def _await_reports(self) -> None:
        """Wait until every live member has reported its configuration.

        Raises:
            AdminError: a member does not answer.
        """

        def all_known() -> bool:
            self.waiting_for = self._unreported_members()
            return not self.waiting_for

        if not await self._waiter.until(
            all_known, timeout_s=REPORT_TIMEOUT_S, poll_s=RESEND_EVERY_S
        ):
            silent = self._unreported_members()
            faults = (f"{name}: does not answer; see `meshlb members`" for name in silent)
            raise _refusal_error(faults, code=NOT_CHECKED)

    def _unreported_members(self) -> tuple[NodeName, ...]:
        """Return the live members that have not reported their configuration."""
        reported = {*self.participant.peer_configs, self.participant.name}
        return tuple(sorted(self._live_members().keys() - reported))

    def _explain_fault(self, name: NodeName, fault: str) -> str:
        """Return a member's error message, reworded if its cause is the member's release."""
        # This node has accepted the same choice, so the member's release does not know it yet.
        setting, is_unknown_choice, _ = fault.partition(": expected one of ")
        if is_unknown_choice and ".sticky[" in setting:
            return f"{setting}: {self._release_of(name)} lacks this value: upgrade the node first"
        return fault

    def _release_of(self, name: NodeName) -> str:
        version = self._releases.of(name)  # A member that has just joined has not reported it yet.
        return f"meshlb {version}" if version else "an earlier release of meshlb"

    async def _propose(self, file: PushedFile, *, is_forced: bool) -> PushedFile | None:
        """Store the file as the proposal, and return the push that is in force, if any.

        Raises:
            AdminError: another push is under way, the file is outdated, or there is no majority.
        """
        based_on = self._based_on
        if not is_forced:
            await self._refuse_if_outdated(file, based_on)
        now_ms = self.participant.now_ms()
        until_ms = now_ms + round(1_000 * (TRIAL_S_MAX + COMMIT_S_MAX))
        last_read = AgreedFile()

        def add_proposal(agreed: AgreedFile) -> AgreedFile | None:
            nonlocal last_read
            last_read = agreed
            if agreed.number != based_on.number:
                return None
            return common_file.propose_push(
                agreed,
                file,
                now_ms=now_ms,
                until_ms=until_ms,
                is_live=self._live_members().__contains__,
            )

        try:
            agreed = await self.participant.update_agreed(add_proposal)
        except (ValuesError, StoreError) as error:
            await self._abort(file)  # The proposal may have been stored all the same.
            raise _no_majority_error(str(error)) from None
        if agreed is None:
            # Another proposal is pending, or has been committed meanwhile.
            other = last_read.proposed or last_read.file
            assert other is not None
            raise _busy_error(other.asked, other.by)
        return agreed.file

    async def _refuse_if_outdated(self, file: PushedFile, agreed: AgreedFile) -> None:
        """Raise `AdminError` if `file` brings back an earlier state by mistake, or a credential."""
        last_push = agreed.file
        names = await in_own_thread(agreed.outdated_in, file)
        if last_push is None:
            return
        # The last push is an earlier state too, once all members have reloaded another file.
        undoes_reload = file.digest == last_push.digest and self._is_replaced(last_push)
        if not (names or file.goes_back_to or undoes_reload):
            return
        config = self.participant.file
        # The files of a node that has missed a push are a stale copy too.
        if file.goes_back_to or self.participant.is_current:
            allowed = await in_own_thread(deliberate_reverts, file, last_push, config)
            names = [name for name in names if plain_path(Path(name)) not in allowed]

        if names == [MAIN_FILE_LABEL]:
            message = (
                f"this is the file of an earlier push; {last_push.by} replaced it with push"
                f" {agreed.number}. Use --force to go back to it"
            )
        elif names:
            message = (
                f"{', '.join(names)}: this is the file of an earlier push, which a later one"
                " has replaced or removed. Update your copy, or use --force to go back to it"
            )
        elif revived := await in_own_thread(revived_credentials, file, last_push, config):
            message = (
                f"this earlier configuration would accept {shortened_list(revived)} again. Use"
                " --force if that is intended"
            )
        else:
            return
        raise AdminError(409, "outdated", message)

    async def _abort(self, file: PushedFile) -> None:
        """Withdraw the proposal; if that fails, members discard the file after a timeout."""
        with trio.CancelScope(shield=True), trio.move_on_after(ABORT_S_MAX):
            with contextlib.suppress(ValuesError, StoreError):
                await self.participant.update_agreed(
                    lambda agreed: common_file.abort_push(agreed, file.ident)
                )
            self._send_proposal()  # The members look up the decision, and release their ports.

    # Replies from members ------------------------------------------------------------------

    def _on_reply(self, sender: NodeName, reply: ProposalReply) -> None:
        boot_id = self._live_members().get(sender)
        if reply.ident != self._push_id or boot_id is None:
            # The reply is about another push, or its sender is no longer live.
            return
        if self._replies.get((sender, boot_id)) != reply:
            self._replies[sender, boot_id] = reply
            self._waiter.wake()

    def _on_effects(self, sender: NodeName, effects: PushEffects) -> None:
        if effects.ident == self._push_id:
            self._effects[sender] = effects

    def _send_proposal(self) -> None:
        self.participant.propose(self._push_id, **self._proposal_options)

    async def _await_prepared(self) -> None:
        """Wait until every live member has prepared the file.

        Raises:
            AdminError: a member refuses the file, or does not answer.
        """
        # Unlike a timeout of `_waiter`, this limit also counts time in which this process is
        # stalled, because the proposal expires in real time.
        started_at = trio.current_time()
        first_refusal_at = math.inf

        def check_votes_or_resend() -> bool:
            nonlocal first_refusal_at
            live = self._live_members()
            replies = {name: self._replies.get((name, boot_id)) for name, boot_id in live.items()}
            self.waiting_for = _not_voted(replies)
            faults = [
                f"{name}: {self._explain_fault(name, fault)}"
                for name, reply in sorted(replies.items())
                for fault in (() if reply is None else reply.faults)
            ]

            now = trio.current_time()
            first_refusal_at = min(first_refusal_at, now) if faults else math.inf
            # After a refusal, wait briefly for the other votes, to report their errors too.
            if faults and (not self.waiting_for or now >= first_refusal_at + REFUSAL_GRACE_S):
                raise _refusal_error(faults)
            if not self.waiting_for:
                return True
            if now >= started_at + TRIAL_S_MAX:
                message = f"did not finish checking the file within {TRIAL_S_MAX:g} s"
                raise _refusal_error(
                    (f"{name}: {message}" for name in self.waiting_for), code=NOT_CHECKED
                )
            self._send_proposal()
            return False

        await self._waiter.until(check_votes_or_resend, poll_s=RESEND_EVERY_S)

    # The decision --------------------------------------------------------------------------

    async def _commit(self, file: PushedFile) -> AgreedFile:
        """Commit the proposal, which puts the file in force; return the new replicated record.

        Raises:
            AdminError: the file was not accepted, or the outcome is unknown.
        """
        deadline = trio.current_time() + COMMIT_S_MAX
        now_ms = self.participant.now_ms()

        def commit_proposal(agreed: AgreedFile) -> AgreedFile | None:
            # An attempt that raised an error may have been stored all the same.
            if _is_committed(file, agreed):
                return agreed
            return common_file.commit_push(agreed, file.ident, now_ms)

        while True:
            try:
                agreed = await self.participant.update_agreed(commit_proposal)
            except (ValuesError, StoreError) as error:
                if trio.current_time() < deadline:
                    await trio.sleep(RESEND_EVERY_S)
                    continue
                raise AdminError(
                    504,
                    "undecided",
                    f"the majority was lost during the push ({error}): once it is back, either all"
                    " nodes apply the file or none does; `meshlb status` shows which",
                    has_changed=True,
                ) from None
            if agreed is None:
                # The proposal was withdrawn before it could be committed.
                raise _refusal_error(
                    ["a member timed out waiting for this push; push again"], code=NOT_CHECKED
                )
            return agreed

    async def _await_applied(
        self, agreed: AgreedFile, removed: tuple[str, ...], changed: tuple[str, ...]
    ) -> PushView:
        """Wait for a limited time until all live members run the file; return the response.

        Args:
            removed: the names of the included files that the push has removed.
            changed: the names of the files that it has changed.
        """

        def have_applied() -> bool:
            not_applied = self._members_with_other_file(agreed)
            to_upgrade = self._members_to_upgrade(agreed)
            self.waiting_for = tuple(name for name in not_applied if name not in to_upgrade)
            return not self.waiting_for

        await self._waiter.until(have_applied, timeout_s=APPLY_S_MAX)
        not_applied = self._members_with_other_file(agreed)
        to_upgrade = self._members_to_upgrade(agreed)
        return PushView(
            number=agreed.number,
            taken_by=tuple(sorted(self._live_members().keys() - {*not_applied})),
            waiting_for=tuple(name for name in not_applied if name not in to_upgrade),
            to_upgrade=to_upgrade,
            removed=removed,
            changed=changed,
            other_admin_token=self._members_with_other_token(),
            away=self._dead_members(),
        )

    @property
    def runs_shared_file(self) -> bool:
        """Whether this node's file is the one that the cluster shares.

        That is so if there was no push, if the node runs the last push, or if all members have
        since reloaded the file that this node runs. Its attachments must be those of most members.
        """
        last_push = self.participant.agreed.file
        own_digest = self.participant.file.digest
        if last_push is None:
            return True
        differences = self.participant.files.differences(last_push.ident)
        if any(name == self.participant.name for name, _, _ in differences):
            return False
        if last_push.digest == own_digest:
            return self.participant.is_current
        return self._is_replaced(last_push) and all(
            report.digest == own_digest for report in self.participant.peer_configs.values()
        )

    def _is_replaced(self, pushed: PushedFile) -> bool:
        """Return whether all members have replaced the last push by a reload, or skipped it."""
        number = self.participant.agreed.number
        return all(
            report.faults == (SKIPPED_MESSAGE,)
            or (report.number >= number and report.digest != pushed.digest and not report.faults)
            for report in self._reports().values()
        )

    def differing_members(self) -> dict[NodeName, str]:
        """Return, for each live member whose configuration or attachments differ, the reason."""
        reasons = self._differing_configurations()
        if (last_push := self.participant.agreed.file) is not None:
            live = self._live_members()
            for name, typical_member, file in self.participant.files.differences(last_push.ident):
                if name in live:
                    reasons.setdefault(name, f"it differs from {typical_member} in the file {file}")
        return reasons

    def _differing_configurations(self) -> dict[NodeName, str]:
        """Return, for each live member that does not use the last push, the reason as a text.

        If no push is in force, return the members whose TOML tables differ from those of most
        members.
        """
        agreed = self.participant.agreed
        tables = self.participant.tables
        release_of = self._releases.of
        # The digests of tables can be compared only between members of the same release.
        comparable = {
            member
            for member in self._live_members()
            if release_of(member) == release_of(self.participant.name)
        }
        # A difference is settled once the table has not changed for a while.
        differences = tables.settled_differences(comparable)
        if agreed.file is None or self._is_replaced(agreed.file):
            return self._members_left_at_earlier_push() | {
                name: f"it differs from {typical_member} in {shortened_list(differing_tables)}"
                for name, (typical_member, differing_tables) in differences.items()
            }

        reasons = {}
        reports = self._reports()
        not_applied = self._members_with_other_file(agreed)
        # A member that runs the push, with which the tables of an edited file can be compared.
        reference_member = min(comparable.difference(not_applied), default=None)
        for name in not_applied:
            running = reports.get(name)
            if running is None:
                # A report ends with its stream, seconds before a killed member is declared dead.
                continue
            if running.faults:
                reasons[name] = f"push {agreed.number}: {'; '.join(running.faults)}"
            elif running.number < agreed.number:
                reasons[name] = f"has not applied push {agreed.number} yet"
            else:
                reasons[name] = f"its file was edited after push {agreed.number}"
                if running.digest in agreed.earlier:
                    reasons[name] = EARLIER_PUSH_REASON
                if (
                    reference_member
                    and name in comparable
                    and (differing_tables := tables.differences_between(name, reference_member))
                ):
                    reasons[name] += f", in {shortened_list(differing_tables)}"

        # The password is not part of the push's digest, so it can differ on any member.
        for name, (typical_member, differing_tables) in differences.items():
            if REDIS_PASSWORD in differing_tables:
                reasons.setdefault(name, f"it differs from {typical_member} in {REDIS_PASSWORD}")
        return reasons

    def _members_left_at_earlier_push(self) -> dict[NodeName, str]:
        """Return the members that run an earlier push, unless all have gone back to that file.

        Their tables may equal those of the others, as the digests of tables leave out secrets.
        """
        live = self._live_members()
        digests = {name: report.digest for name, report in self._reports().items() if name in live}
        if len({*digests.values()}) == 1:
            return {}
        earlier = self.participant.agreed.earlier
        return {name: EARLIER_PUSH_REASON for name in sorted(digests) if digests[name] in earlier}

    def _reports(self) -> dict[NodeName, RunningConfig]:
        """Return what each connected member runs, including this node."""
        participant = self.participant
        return {**participant.peer_configs, participant.name: participant.running_config}

    def _members_with_other_token(self) -> tuple[NodeName, ...]:
        """Return the members that report an admin token other than this node's."""
        # An empty fingerprint means that the member has no token.
        matching = (b"", self.participant.token_fingerprint)
        fingerprints = self.participant.peer_token_fingerprints
        return tuple(sorted(name for name in fingerprints if fingerprints[name] not in matching))

    def _members_to_upgrade(self, agreed: AgreedFile) -> tuple[NodeName, ...]:
        """Return the live members that have stored the file, and will apply it after an upgrade."""
        return tuple(
            sorted(
                name
                for name, running in self._reports().items()
                if running.number == agreed.number and running.faults == (NEEDS_UPGRADE_MESSAGE,)
            )
        )

    def _members_with_other_file(self, agreed: AgreedFile) -> tuple[NodeName, ...]:
        """Return the live members that have not reported running the agreed file."""
        assert agreed.file is not None
        matching = {
            name
            for name, report in self._reports().items()
            if report.digest == agreed.file.digest
            and report.number >= agreed.number
            and not report.faults
        }
        return tuple(sorted(self._live_members().keys() - matching))


def _is_committed(file: PushedFile, agreed: AgreedFile) -> bool:
    return agreed.file is not None and agreed.file.ident == file.ident


def _not_voted(replies: Mapping[NodeName, ProposalReply | None]) -> tuple[NodeName, ...]:
    """Return the members that have not voted yet."""
    return tuple(
        sorted(
            name
            for name, reply in replies.items()
            if reply is None or reply.verdict is FileVote.TRYING
        )
    )


def _refusal_error(faults: Iterable[str], *, code: str = "faulty_configuration") -> AdminError:
    message = "not pushed, and nothing was changed"
    return AdminError(422, code, message, faults=tuple(faults))


def _busy_error(node: NodeName, by: str = "") -> AdminError:
    author = f"by {by} " if by else ""
    return AdminError(409, "busy", f"another push {author}at {node} is under way; try again soon")


def _no_majority_error(reason: str) -> AdminError:
    return AdminError(
        409, "no_majority", f"this node is not in the majority, so nothing was changed: {reason}"
    )
