"""The cluster's secrets at this node: kept on disk, agreed on with peers, changed by operators.

A secret is rotated without downtime in three steps: `install` it on all members, `use` it to
encrypt ("seal"), and `remove` the old one. Each command is stored as an override, a replicated
record that takes precedence over the configuration. The last two commands are refused if they would
cut a member off, unless forced. To make that check possible, a node reports its keyring to its
peers once a change is on disk, and on each new link.

`KeyBook` holds the configured secrets and all overrides; the keyring is derived from it. Each
change goes through `_adopt` (use the new `KeyBook`), `save` (write it) and `_publish_state` (send
it to peers).

The configured `secrets_file` can add secrets to the keyring. The node writes changes back to that
file, but only from the first `meshlb keys rotate` on: until then only operators write it, and
clusters may share it.

`meshlb keys rotate --stolen` declares a theft: it writes a new secret into the `secrets_file`, with
a note that all others are stolen. The node then `is_locked_down` for three stages:

1. It waits until all members hold the new secret. The thief may be one of them, so the node neither
   accepts nor passes on any override. A false report can only end this stage early.
2. It has dropped all other secrets, but still has links that they authenticated. It distrusts these
   links as in stage 1.
3. It waits for its peers to close such links too.

Meanwhile each kind of broadcast (`Topic`) and of query to all members (`Inquiry`) is refused unless
it declares `in_lockdown`, and each admin route unless it is `allowed_in_lockdown`. Code that writes
or sends files or credentials checks again, as a lockdown may begin while it waits.

The note stays in the `secrets_file` until the last configuration that was pushed to all nodes is
withdrawn: a node with an empty disk has no other way to know that this configuration may be the
thief's.

Spec: protocol/spec/sealing.md, "Keyring" and "After a theft".
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final, Protocol

import structlog

from meshlb.bounded import keep_newest
from meshlb.config.secrets_file import Theft, theft_note_in, update
from meshlb.core.configuration.keyring import KeyBook
from meshlb.core.membership.membership import Membership
from meshlb.errors import AdminError, KeyCommandError, StoreError
from meshlb.hooks import LateBound, Notification
from meshlb.model import ClusterSecret, HashKey, KeyId, NodeName
from meshlb.net.containment import Contained
from meshlb.store.disk_queue import DiskQueue
from meshlb.store.files import KeyringFile
from meshlb.wire.limits import KEYRING_SECRETS_MAX
from meshlb.wire.messages import CookieKey, KeyOverride, KeyringState
from meshlb.wire.seal import Keyring, key_id_of
from meshlb.wire.topics import Topic

PEERS_MAX: Final = 1_024
"""The number of peers whose report is remembered; beyond it, the oldest report is forgotten."""

MANAGE_SECRETS_FILE_FLAG: Final = KeyId(b"file")
"""A dummy key id that serves as a replicated flag.

Once it is "removed", the members keep their `secrets_file` up to date.
"""

LOCKED_DOWN_MESSAGE: Final = (
    "refused while stolen secrets still work; first run `meshlb keys rotate --stolen` on every"
    " machine"
)
_NO_SECRET_LEFT: Final = (
    "every configured secret was removed from the cluster with `meshlb keys`;"
    " configure one that the cluster uses now"
)
_log = structlog.get_logger("meshlb.cluster")


class EncryptedStore(Protocol):
    """The key-value store, `meshlb.store.values.lmdb_values.LmdbValues`."""

    def set_keyring(self, keyring: Keyring, *, keeps_others: bool) -> None:
        """Use other secrets from now on; this is called in the disk's thread."""


class ClusterKeys:
    """The keyring of this node, and the reports of its peers about theirs.

    Attributes:
        keyring: the secrets with which this node encrypts and decrypts.
        state: what this node reports to its peers; it lags `keyring` until the disk has written.
        store: opened with `keyring`, and then bound here, so that it follows each change.
        clock_ms: reads the clock that dates cookies.
        theft: the declared theft whose stolen secrets this node still holds; None if there is none.
        theft_note: the theft that the `secrets_file` records. It outlasts `theft`, until the last
            pushed configuration can be trusted.
        is_locked_down: whether a thief may be a member, so that no credential or file may be sent.
    """

    def __init__(
        self,
        me: NodeName,
        configured: tuple[bytes, ...],
        *,
        file: KeyringFile,
        wall_ms: Callable[[], int],
        on_change: Callable[[], None] = lambda: None,
        disk: DiskQueue | None = None,
        secrets_file: Path | None = None,
        theft: Theft | None = None,
        is_witness: bool = False,
    ) -> None:
        """Merge the configured secrets with those of the last start.

        Args:
            me: the name of this node.
            configured: at least one secret; the first one is used until an operator picks another.
            file: the file that keeps the keyring.
            wall_ms: reads the wall clock.
            on_change: called after each change of what this node holds, uses or knows.
            disk: writes `file`.
            secrets_file: the file that `configured` comes from.
            theft: the note in that file that secrets were stolen, if there is one.
            is_witness: whether this node only votes. It then applies no pushed configuration, and
                need not keep the note after the theft.

        Raises:
            StoreError: the saved keyring cannot be read, or leaves no secret to start with.
        """
        self._me = me
        self._file = file
        self._disk = disk or DiskQueue()
        self._on_saved: Notification[()] = Notification()
        self._wall_ms = self.clock_ms = wall_ms
        self._listeners = [on_change]
        self._pending_listeners: list[Callable[[], None]] = []
        """The listeners that have yet to apply the latest change."""
        self._reports: dict[NodeName, KeyringState] = {}

        self._book = KeyBook.of(configured)
        saved = file.load() or self._book.state()
        # The saved state only has space for some removals; the others are stored next to it.
        saved_removal_ids = {record.key_id for record in saved.removed}
        older_removals = (
            record for record in file.removals(by=me) if record.key_id not in saved_removal_ids
        )
        self._book = self._book.merge(replace(saved, removed=(*saved.removed, *older_removals)))

        self._secrets_file = secrets_file
        self._is_witness = is_witness
        self.theft: Theft | None = None
        self.theft_note: Theft | None = None
        self.is_locked_down = self._has_stolen_links = False
        self._book = self._book_with_configured(configured, theft)
        keyring = self._book.keyring()
        if keyring is None:
            raise StoreError(_NO_SECRET_LEFT)
        self.keyring = keyring
        self._latest_state = self._book.state()
        """The newest state, which may not be on disk yet."""
        self.state = self._for_peers(self._latest_state, self._update_secrets_file(self._book))
        self._is_saved = True
        """Whether the newest state is written or being written; if False, `save` writes it."""
        self._has_logged_reencrypt_error = False
        self._ids_on_disk = set(keyring.key_ids)
        """The ids of the secrets that are safely on disk, and that decrypt the key-value store."""
        self.store: LateBound[EncryptedStore] = LateBound()

    def begin(self, on_change: Callable[[], None], on_saved: Callable[[], None]) -> None:
        """Also call `on_change` after each change, and `on_saved` once `state` reflects it."""
        self._on_saved.subscribe(on_saved)
        self._listeners.append(on_change)

    # Queries -----------------------------------------------------------------------------

    @property
    def hash_key(self) -> HashKey:
        """The key for the hash of session keys."""
        return self._book.hash_key

    @property
    def cookie_secrets(self) -> tuple[bytes, ...]:
        """The secrets that decrypt cookies, including retired ones; the first one encrypts."""
        return (*self.keyring.secrets, *self._book.replaced_secrets())

    @property
    def retired_at_s(self) -> int:
        """When a secret that still decrypts cookies was last retired; 0 if there is none."""
        return max((cookie_key.until_s for cookie_key in self._book.cookie_keys), default=0)

    def report_of(self, name: NodeName) -> KeyringState | None:
        """Return the latest report of a member about its own keyring, or None."""
        return self.state if name == self._me else self._reports.get(name)

    def known_key_ids(self, members: Collection[NodeName] | None = None) -> tuple[KeyId, ...]:
        """Return the id of every secret that this node or one of `members` holds.

        This node's come first, followed by those of the latest reports. If `members` is None, all
        reports count, also those of peers that have left.
        """
        key_ids = [*self.keyring.key_ids]
        for name, report in reversed(self._reports.items()):
            if members is None or name in members:
                key_ids += report.held
        return tuple(dict.fromkeys(key_ids))

    # Events ------------------------------------------------------------------------------

    def receive(self, peer: NodeName, state: KeyringState, link_key: KeyId | None = None) -> None:
        """Merge a peer's keyring state, received on a link that the secret `link_key` opened."""
        keep_newest(self._reports, peer, state, PEERS_MAX)
        # A peer that encrypts with the new secret has stopped waiting, so this node stops too.
        if self.theft is not None and state.sealing == self.theft.new_id:
            self.end_theft(needed_by=())
        # The sender may be the thief, so its overrides are ignored.
        if self.theft is not None or (self.is_locked_down and link_key not in self.keyring.key_ids):
            if self._book.hash_key_born_ms:  # This node's hash key is already established.
                return
            state = _without_overrides(state)  # A node with an empty disk needs the hash key.
        self._adopt(self._book.merge(state), f"update from {peer}")

    def mark_hash_key_in_use(self) -> None:
        """Mark the hash key of session keys as in use, as clients are accepted from now on."""
        self._adopt(self._book.mark_hash_key_used(wall_ms=self._wall_ms()), "in sync")

    def cookie_keys(self) -> tuple[CookieKey, ...]:
        """Return the keys that decrypt every cookie that the cluster has issued so far."""
        return self._book.all_cookie_keys(self.clock_ms() // 1_000 + 1)

    def replace_hash_key(self, hash_key: HashKey) -> None:
        """Make all members use the hash key of a backup; pins under the present one are lost."""
        book = self._book.mark_hash_key_used(wall_ms=self._wall_ms()).with_hash_key(hash_key)
        self._adopt(book, "command at this node")

    def restore_cookie_keys(
        self, cookie_keys: Sequence[CookieKey], hash_key: HashKey | None
    ) -> None:
        """Make all members accept the cookies that were encrypted with a backup's `cookie_keys`.

        Call this before `replace_hash_key`, since the backup's `hash_key` shows whose backup it is.
        """
        now_s = self.clock_ms() // 1_000 + 1
        book = self._book.with_restored_cookies(cookie_keys, hash_key, now_s=now_s)
        self._adopt(book, "command at this node")

    def _adopt(self, book: KeyBook, reason: str) -> None:
        """Switch to `book`, and apply and save what has changed; `reason` is for the log."""
        keyring = book.keyring()
        if keyring is None:
            _log.error("ignored a keyring update that would remove the last secret", reason=reason)
            return

        before = self._latest_state
        self._book = book
        state = self._latest_state = book.state(self.known_key_ids())
        if state == before and keyring == self.keyring:
            return
        self.keyring = keyring
        self._is_saved = False

        # A hash key that is in use changes when a backup is restored, or when clusters merge.
        # `hash_key_born_ms` is when a cluster first used the key, and the oldest key wins. So that
        # of a backup is dated 1 ms before the one that it replaces.
        is_restored = state.hash_key_born_ms == before.hash_key_born_ms - 1
        if before.hash_key != state.hash_key and before.hash_key_born_ms and not is_restored:
            _log.warning(
                "two clusters have merged and the hash of session keys has changed: the younger"
                " cluster's pins are lost, except those made by cookie"
            )
        if (before.held, before.sealing) != (state.held, state.sealing):
            _log.info(
                "cluster keyring changed; lists the ids of the secret that encrypts and of all"
                " held",
                reason=reason,
                sealing=state.sealing.hex(),
                held=[key_id.hex() for key_id in state.held],
            )

        self._pending_listeners = [*self._listeners]
        self.save()

    def save(self) -> None:
        """Notify the listeners of a changed keyring, and then write it to disk.

        With an outdated keyring, a restarted node may be refused. If a listener fails because of a
        bug, the change is neither written nor reported to peers, and the next call tries again.
        """
        listeners = self._pending_listeners
        self._pending_listeners = []
        for listener in listeners:
            with Contained("cluster secrets") as applying:
                listener()
            if applying.has_failed:
                self._pending_listeners.append(listener)

        if not (self._is_saved or self._pending_listeners):
            self._is_saved = True
            state = self._latest_state
            keyring = self.keyring
            book = self._book

            def job() -> tuple[KeyId, ...] | None:
                return self._update_secrets_file(book) if self._write(state, keyring) else None

            self._disk.submit("keyring", job, partial(self._publish_state, state))

    def _update_secrets_file(self, book: KeyBook) -> tuple[KeyId, ...]:
        """Apply the overrides to the `secrets_file`; return the ids of the secrets configured now.

        The file is left alone unless a rotation has handed it to the node, or it notes a theft.
        """

        def change(listed: tuple[bytes, ...]) -> tuple[bytes, ...]:
            keyring = replace(book, configured=listed).keyring()
            return listed if keyring is None else keyring.secrets

        listed = book.configured
        path = self._secrets_file
        try:
            if path is not None and (
                book.has_removed(MANAGE_SECRETS_FILE_FLAG) or theft_note_in(path)
            ):
                listed = update(
                    path, change, partial(self._is_theft_over, book), self.theft_note_for
                )
        except (OSError, ValueError) as error:
            _log.warning("cannot update the secrets_file", reason=str(error))
        return tuple(map(key_id_of, listed))

    def _for_peers(self, state: KeyringState, in_file: tuple[KeyId, ...]) -> KeyringState:
        """Return `state` as it is sent: without overrides while a thief may be listening.

        `in_file` has the ids of the configured secrets.
        """
        state = replace(state, in_file=in_file)
        return _without_overrides(state) if self._has_stolen_links else state

    def _write(self, state: KeyringState, keyring: Keyring) -> bool:
        """Save the keyring and re-encrypt the key-value store; return whether all has succeeded.

        The steps are ordered so that a restart after any of them can still decrypt the store.
        """

        def save(to_save: KeyringState) -> bool:
            return self._file.try_to_save(to_save, _log.error, "cannot save the keyring; retrying")

        # First make the store readable with both the old and the new secrets.
        is_readable = self._try_to_reencrypt(keyring, keeps_others=True)

        # The keyring file records removals before anything else. If all secrets on disk are being
        # removed, a crash at that point would leave none, so first save without the removals.
        if self._ids_on_disk.isdisjoint(state.held):
            if not (is_readable and save(replace(state, removed=()))):
                return False
            self._ids_on_disk = set(state.held)

        self._ids_on_disk &= set(state.held)  # Even a failed save may record the removals.
        if not (save(state) and is_readable):
            return False
        self._ids_on_disk = set(state.held)

        # Only now may the old secrets stop decrypting the store.
        return self._try_to_reencrypt(keyring, keeps_others=False)

    def _try_to_reencrypt(self, keyring: Keyring, *, keeps_others: bool) -> bool:
        """Re-encrypt the key-value store; return False, and log it once, if that fails."""
        try:
            self.store.get().set_keyring(keyring, keeps_others=keeps_others)
        except StoreError as error:
            if not self._has_logged_reencrypt_error:
                _log.error(
                    "cannot re-encrypt stored key-value data: it still needs the earlier secrets",
                    reason=str(error),
                )
            self._has_logged_reencrypt_error = True
            return False
        # A later failure is logged again only once the final step has succeeded.
        self._has_logged_reencrypt_error &= keeps_others
        return True

    def _publish_state(self, state: KeyringState, in_file: tuple[KeyId, ...] | None) -> None:
        """Send `state` to the peers after an attempt to save it.

        `in_file` has the ids of the configured secrets, or is None if the attempt has failed.
        """
        is_saved = in_file is not None
        state = self._for_peers(state, in_file or self.state.in_file)
        self._is_saved &= is_saved
        if not is_saved and self.state.sealing in state.held:
            # Keep reporting the previous secret as in use. That keeps operators from removing the
            # only secret that is on the disk.
            state = replace(state, sealing=self.state.sealing)
        if state != self.state:
            self.state = state
            self._on_saved.notify()

    def configure(
        self, secrets: tuple[bytes, ...], file: Path | None = None, theft: Theft | None = None
    ) -> None:
        """Use other configured secrets; operators' commands take precedence over them."""
        self._secrets_file = file
        # Save again if the file notes a theft, or lists other secrets than were last reported.
        self._is_saved &= theft is None and tuple(map(key_id_of, secrets)) == self.state.in_file
        # Settings that are applied again may be older than the node's update of the file. Do not
        # warn about removed secrets that the file no longer lists.
        already_unlisted = {*self._book.removed_but_configured()} - {*self.state.in_file}
        self._adopt(self._book_with_configured(secrets, theft, already_unlisted), "configured")
        self.state = self._for_peers(self.state, self.state.in_file)
        self.save()

    def _book_with_configured(
        self,
        secrets: tuple[bytes, ...],
        theft: Theft | None,
        already_unlisted: Collection[KeyId] = (),
    ) -> KeyBook:
        """Return the `KeyBook` with these configured `secrets`; lock down if `theft` is not over.

        Warn about each configured secret that an operator has removed, except those in
        `already_unlisted`.
        """
        book = replace(self._book, configured=secrets)
        self.theft = None if theft is None or self._is_theft_over(book, theft) else theft
        self.theft_note = None if self._is_witness else theft
        if self.theft is not None:
            self.is_locked_down = self._has_stolen_links = True
            # If this node has the new secret, undo any removal of it: that may be the thief's work.
            if self._theft_end_marker(book, self.theft):
                book = book.without_removal(self.theft.new_id)
        for key_id in (
            each for each in book.removed_but_configured() if each not in already_unlisted
        ):
            _log.warning(
                "the configuration still lists a secret that an operator removed from the keyring",
                key=key_id.hex(),
            )
        return book

    def why_unusable(self, secrets: tuple[bytes, ...]) -> str | None:
        """Return why this node cannot be configured with `secrets`; None if it can."""
        keyring = replace(self._book, configured=secrets).keyring()
        return None if keyring is not None else _NO_SECRET_LEFT

    # After a theft -----------------------------------------------------------------------

    def refuses(self, topic: Topic[Any]) -> bool:
        """Return whether messages on `topic` must be neither sent nor handled now."""
        return self.is_locked_down and not topic.is_allowed_in_lockdown

    @property
    def lacks_new_secret(self) -> bool:
        """Whether a lockdown cannot end because its replacement secret is not configured here."""
        return self.theft is not None and not self._theft_end_marker(self._book, self.theft)

    def refuse_in_lockdown(self) -> None:
        """Raise `AdminError` while a thief may be a member."""
        if self.is_locked_down:
            raise AdminError(409, "stolen", LOCKED_DOWN_MESSAGE)

    def theft_note_for(self, secrets: tuple[bytes, ...]) -> Theft | None:
        """Return the theft note to save with `secrets`; None unless its new secret comes first."""
        note = self.theft_note
        return note if note and note.new_id == key_id_of(secrets[0]) else None

    def drop_theft_note(self) -> None:
        """Remove the theft's note from the `secrets_file`, as the pushed configuration is safe."""
        if self.theft_note is not None:
            self.theft_note = None
            self._is_saved = False
            self.save()

    @property
    def replacement_secret(self) -> bytes | None:
        """The new secret that `theft_note` names; None without a note, or if this node lacks it."""
        return (
            Keyring(self._book.configured).secret(self.theft_note.new_id)
            if self.theft_note
            else None
        )

    def _is_theft_over(self, book: KeyBook, theft: Theft) -> bool:
        """Return whether this node has dropped the secrets of `theft`, whatever its file says."""
        return book.has_removed(self._theft_end_marker(book, theft))

    def _theft_end_marker(self, book: KeyBook, theft: Theft) -> KeyId:
        """Return a dummy key id whose removal records that this node has ended `theft`.

        A removal is used as the record because it survives a damaged keyring and a downgrade. The
        id derives from the new secret, so a thief cannot know it; it is empty if this node lacks
        that secret.
        """
        new_secret = Keyring(book.configured).secret(theft.new_id)
        return KeyId(b"") if new_secret is None else key_id_of(new_secret + self._me.encode())

    def members_lacking_new_secret(self, members: Iterable[NodeName]) -> tuple[NodeName, ...]:
        """Return the `members` that lack the new secret, except those that joined after a theft."""
        if (theft := self.theft) is None:
            return ()
        # A note that names no members stands for all of them.
        awaited = (name for name in members if name in theft.members or not theft.members)
        return tuple(sorted(name for name in awaited if not self._holds(name, theft.new_id)))

    def end_theft(self, *, needed_by: Iterable[NodeName]) -> None:
        """Drop the stolen secrets once this node and all of `needed_by` have the new one."""
        theft = self.theft
        by = self._me
        wall_ms = self._wall_ms()
        end_marker = theft and self._theft_end_marker(self._book, theft)
        if theft is None or not end_marker or self.members_lacking_new_secret(needed_by):
            return

        self.theft = None
        now_s = self.clock_ms() // 1_000 + 1
        book = self._book.keep_only(theft.new_id, by=by, wall_ms=wall_ms, now_s=now_s)
        self._adopt(book.remove(end_marker, by=by, wall_ms=wall_ms), "stolen secrets replaced")

    def review_lockdown(self, links: Mapping[NodeName, KeyId]) -> None:
        """End the lockdown once no member has a link that a stolen secret has authenticated.

        `links` maps each connected peer to the id of the secret that authenticated its link.
        """
        # This node still holds the stolen secrets, or still has a link under a secret that it has
        # dropped.
        if self.theft is not None or not {*links.values()} <= {*self.keyring.key_ids}:
            return
        # From now on, the state that is sent to peers may include the overrides again.
        if self._has_stolen_links:
            self._has_stolen_links = self._is_saved = False
            self.save()
        reports = filter(None, map(self.report_of, links))
        # A peer that may still have links under stolen secrets reports no overrides, so no `use`.
        self.is_locked_down = self._book.use is not None and any(
            report.use is None for report in reports
        )

    # Operators' commands ----------------------------------------------------------------

    def install(self, secret: ClusterSecret, members: Collection[NodeName] | None = None) -> KeyId:
        """Make all members hold `secret`; a repeated command reaches members that missed it.

        Raises:
            KeyCommandError: the cluster already has the maximum number of secrets.
        """
        key_id = key_id_of(secret)
        others = set(self.known_key_ids(members)) - {key_id}
        if len(others) >= KEYRING_SECRETS_MAX:
            raise KeyCommandError(
                "too_many", f"the cluster holds {KEYRING_SECRETS_MAX} secrets; remove one first"
            )
        book = self._book.install(secret, by=self._me, wall_ms=self._wall_ms())
        self._adopt(book, "command at this node")
        return key_id

    def use(self, key_id: KeyId, *, live: Collection[NodeName], force: bool) -> None:
        """Make all members encrypt with a secret that they hold.

        Raises:
            KeyCommandError: this node does not hold it, or one of `live` does not and `force` is
                not set.
        """
        if key_id not in self.keyring.key_ids:
            raise _unknown_key_error(key_id)
        lacking = [name for name in live if not self._holds(name, key_id)]
        if lacking and not force:
            raise KeyCommandError(
                "not_installed",
                f"these members do not have the secret {key_id.hex()} yet:"
                f" {', '.join(sorted(lacking))}",
            )
        book = self._book.use_key(key_id, by=self._me, wall_ms=self._wall_ms())
        self._adopt(book, "command at this node")

    def remove(self, key_id: KeyId, *, members: Collection[NodeName], force: bool) -> None:
        """Make all members forget a secret.

        Raises:
            KeyCommandError: no member holds it; this node uses it; or one of `members` may
                still need it and `force` is not set.
        """
        if key_id not in self.known_key_ids():
            raise _unknown_key_error(key_id)
        id_in_use = self.keyring.key_ids[0]
        if key_id == id_in_use:
            raise KeyCommandError(
                "in_use",
                f"this node still encrypts with the secret {key_id.hex()}; use another one first",
            )
        dependent_members = [
            name for name in members if not self._can_do_without(name, key_id, id_in_use)
        ]
        if dependent_members and not force:
            raise KeyCommandError(
                "in_use",
                f"these members may still need the secret {key_id.hex()}:"
                f" {', '.join(sorted(dependent_members))}; start those that are away, or run"
                " `meshlb forget` for those that will not return",
            )
        book = self._book.remove(key_id, by=self._me, wall_ms=self._wall_ms())
        self._adopt(book, "command at this node")

    def take_over_files(self) -> None:
        """Make all members keep their `secrets_file` up to date from now on."""
        book = self._book.remove(MANAGE_SECRETS_FILE_FLAG, by=self._me, wall_ms=self._wall_ms())
        self._adopt(book, "command at this node")

    def retire(self, secrets: Iterable[bytes]) -> None:
        """Remove unused `secrets` cluster-wide, but keep accepting the cookies made with them."""
        now_s = self.clock_ms() // 1_000 + 1
        book = self._book.retire(secrets, by=self._me, wall_ms=self._wall_ms(), now_s=now_s)
        self._adopt(book, "command at this node")

    def replacement_of(self, key_id: KeyId) -> KeyOverride | None:
        """Return the `use` command that chose another secret in place of `key_id`.

        Returns None if no operator has chosen another one since it was installed.
        """
        use = self._book.use
        installed = {key_id_of(key.secret): key.stamp_ms for key in self._book.installed}
        if use is None or use.key_id == key_id or installed.get(key_id, 0) > use.stamp_ms:
            return None
        return use

    def _holds(self, name: NodeName, key_id: KeyId) -> bool:
        report = self.report_of(name)
        return report is not None and key_id in report.held

    def _can_do_without(self, name: NodeName, key_id: KeyId, id_in_use: KeyId) -> bool:
        """Return whether `name` can do without `key_id`: it uses another, and holds `id_in_use`."""
        report = self.report_of(name)
        return report is not None and report.sealing != key_id and id_in_use in report.held


def members_needing_secret(membership: Membership) -> set[NodeName]:
    """Return the members that need a new secret: all live ones, and voters that are away."""
    return {*membership.voters, *(member.name for member in membership.members() if member.is_live)}


def _without_overrides(state: KeyringState) -> KeyringState:
    return replace(state, installed=(), removed=(), use=None, cookie_keys=())


def _unknown_key_error(key_id: KeyId) -> KeyCommandError:
    return KeyCommandError("unknown_key", f"this node has no secret {key_id.hex()}")
