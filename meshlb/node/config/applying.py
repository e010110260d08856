"""Puts the files of a push on one node's disk, and into force.

The new files are first written as drafts, with which a reload is prepared. Only once the push is
committed do the drafts replace their files, all or none. `meshlb.node.config.common_file` decides
which push a node applies, and when.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Final

import structlog
import trio

from meshlb.config import Settings
from meshlb.config.dns_command import check_push
from meshlb.config.drafts import DraftPath, Drafts, FileChange
from meshlb.config.file import ConfigFile, why_not_written
from meshlb.config.loader import load, read_content
from meshlb.core.configuration.common_file import MAIN_FILE_LABEL, AgreedFile, PushedFile
from meshlb.errors import ConfigError, StoreError
from meshlb.files.disk_threads import in_own_thread
from meshlb.node.config.applied_push import PushRecord
from meshlb.node.config.pushed_files import (
    attachment_writes,
    keep_unpushed_contents,
    missed_attachment_writes,
)
from meshlb.node.config.pushed_includes import edited_since, include_changes_for
from meshlb.node.config.reloading import Reloader

THREADS_MAX: Final = 4
"""How many threads pushes may hold; on a disk that hangs, each holds one."""

_log = structlog.get_logger("meshlb.configuration")
in_push_thread: Final = partial(in_own_thread, limiter=trio.CapacityLimiter(THREADS_MAX))


class PushApplier:
    """Checks, writes and loads pushed files at one node.

    Attributes:
        is_only_saved: whether the files of a push are on disk, but have not been loaded since. The
            owner clears it after each reload.
    """

    def __init__(
        self,
        file: ConfigFile,
        reloader: Reloader,
        record: PushRecord,
        *,
        backup_folder: Path,
        refuse_in_lockdown: Callable[[], None],
    ) -> None:
        """Apply pushes to `file`, and save in `record` which one was applied last.

        Args:
            backup_folder: the directory for backup copies that cannot be saved next to `file`.
            refuse_in_lockdown: raises `ConfigError` while stolen secrets are being replaced.
        """
        self._file = file
        self._reloader = reloader
        self._record = record
        self._backup_folder = backup_folder
        self._refuse_in_lockdown = refuse_in_lockdown
        self._drafts_lock = trio.Lock()
        """Held while drafts exist: the new contents of files, written next to them before the
        decision.
        """
        self.is_only_saved = False

    async def prepare_and_apply(
        self,
        file: PushedFile,
        content: bytes,
        file_changes: Mapping[Path, FileChange],
        await_decision: Callable[[], Awaitable[AgreedFile | None]],
        *,
        examine: Callable[[Settings], None] | None = None,
        is_for_upgrade: bool,
    ) -> bool:
        """Prepare a reload for the pushed `file`, and apply it if the push is committed.

        Args:
            content: the main file to use; that of the push, unless a reload has superseded it.
            file_changes: the changes on disk for the files that come with the push.
            await_decision: is awaited once all is prepared. It returns the replicated record if the
                push is committed, and None if it is not.
            examine: is called in a thread with the new settings, and may raise `ConfigError`.

        Returns:
            True if the push is saved, but only an upgrade can apply it.

        Raises:
            ConfigError: this node cannot apply the file; nothing has changed.
        """
        # A spare copy of the main file lets the next start finish the push after a crash.
        spare_copy = (
            await in_push_thread(self._file.recovery_copy_for, content) if file_changes else {}
        )
        async with self._write_drafts({**spare_copy, **file_changes}) as drafts:

            async def write_if_committed() -> bool:
                if (agreed := await await_decision()) is None:
                    return False
                await self.write_or_log(agreed, file, content, drafts)
                self.is_only_saved = True
                return True

            def load_pushed_settings() -> Settings:
                self._refuse_in_lockdown()  # A reload that ran first may have begun a lockdown.
                settings = self._file.load(content, has_drafts=bool(file_changes))
                # A push must not change which program the node runs (`dns_command`), or what that
                # does.
                check_push(self._reloader.settings, settings, self._file.path, file_changes)
                if examine is not None:
                    examine(settings)
                return settings

            applied_before = self._record.applied
            try:
                await self._reloader.try_pushed_settings(
                    load_pushed_settings, write_if_committed, is_for_upgrade=is_for_upgrade
                )
            except ConfigError:
                # If the file is written, but not in force, the next check applies it again.
                self._record.applied = applied_before
                raise
        return self.is_only_saved and self._record.applied is not applied_before

    @asynccontextmanager
    async def _write_drafts(self, file_changes: Mapping[Path, FileChange]) -> AsyncIterator[Drafts]:
        """Write the new contents as drafts, hidden next to their files, while the context lasts.

        Raises:
            ConfigError: a draft cannot be written; the text says what to do.
        """
        drafts = Drafts(self._file.path, file_changes)
        # The drafts of a dry run, which may just be ending, have the same names.
        async with self._drafts_lock if file_changes else nullcontext():
            try:
                try:
                    await in_push_thread(drafts.write)
                except OSError as error:
                    folder = Path(error.filename or self._file.path).parent
                    raise ConfigError([why_not_written(folder, error)]) from error
                yield drafts
            finally:
                with trio.CancelScope(shield=True):
                    await in_push_thread(drafts.clean_up)

    async def check(self, agreed: AgreedFile, file: PushedFile, *, is_forced: bool) -> None:
        """Validate a file that an operator wants to push, with the files that come with it.

        Raises:
            ConfigError: the configuration is invalid.
        """
        path = self._file.path
        try:
            file_changes = await self.proposed_changes(agreed, file, is_forced=is_forced)
        except ConfigError:
            return  # These errors concern this node's disk. Each node reports those in its vote.
        async with self._write_drafts(file_changes):
            # Through a `DraftPath`, the loader reads the drafts in place of the files.
            await in_push_thread(load, DraftPath(path) if file_changes else path, file.content)

    async def proposed_changes(
        self, agreed: AgreedFile, file: PushedFile, *, is_forced: bool
    ) -> Mapping[Path, FileChange]:
        """Return the changes on disk for the files that `file` refers to or includes."""
        attachment_changes = await in_push_thread(
            partial(
                attachment_writes,
                self._file.path,
                file,
                agreed,
                self._record.applied.attachments,
                is_forced=is_forced,
            )
        )
        include_changes = await in_push_thread(
            partial(
                include_changes_for,
                self._file.path,
                file,
                agreed.number + 1,
                previous_push=agreed.file,
                is_forced=is_forced,
            )
        )
        return {**attachment_changes, **include_changes}

    def refuse_to_overwrite_edits(
        self, agreed: AgreedFile, file: PushedFile, *, is_forced: bool
    ) -> None:
        """Raise `ConfigError` if the file is unwritable, or has manual edits and is not forced."""
        if why_unwritable := self._file.why_unwritable:
            raise ConfigError([why_unwritable])
        is_from_push = self._is_from_push(agreed, self._file.digest_on_disk(), file)
        # The first push replaces any file without `--force`.
        if agreed.file is not None and not is_from_push and not is_forced:
            raise ConfigError(
                [
                    f"{path} was edited on that node after push {agreed.number}; --force"
                    " replaces it and keeps a copy next to it"
                    for path in edited_since(self._file.path, agreed.file)
                ]
            )

    def _is_from_push(self, agreed: AgreedFile, digest: bytes, file: PushedFile | None) -> bool:
        """Return whether `digest` is that of `file`, of the push received last, or a later one.

        If this node has the content of an older push, then somebody has gone back to it by hand.
        """
        received = self._record.applied.received_digest
        last = () if agreed.file is None else (agreed.file.digest,)
        # `earlier` has the digests of the files that were in force before, the latest first.
        later = takewhile(lambda each: each != received, (*last, *agreed.earlier))
        return digest in (received, *later) or (file is not None and digest == file.digest)

    def missed_changes(
        self, agreed: AgreedFile, file: PushedFile, is_confirmed: bool
    ) -> Mapping[Path, FileChange]:
        """Return the changes on disk for the files that come with a missed push. This blocks."""
        path = self._file.path
        writes = missed_attachment_writes(
            path, file, agreed, self._record.applied.attachments, is_confirmed=is_confirmed
        )
        if MAIN_FILE_LABEL in dict(file.superseded):
            return writes
        return {
            **writes,
            **include_changes_for(path, file, agreed.number, previous_push=None, is_forced=True),
        }

    def main_content_for(self, file: PushedFile) -> bytes:
        """Return the main file with which to apply a missed push. This blocks.

        Raises:
            ConfigError: this node cannot write that file, or has edits that are not in force.
        """
        if MAIN_FILE_LABEL not in dict(file.superseded):
            if not self._file.has_content(file.content) and (fault := self._file.why_unwritable):
                raise ConfigError([fault])
            return file.content
        if self._file.digest_on_disk() != self._file.digest:
            raise ConfigError([f"{self._file.path} has edits that are not in force; reload it"])
        return read_content(self._file.path)

    async def write_or_log(
        self, agreed: AgreedFile, file: PushedFile, content: bytes, drafts: Drafts
    ) -> None:
        """Write the main file and the drafts to disk; the node uses them even if that fails."""
        try:
            await in_push_thread(self._write_files, agreed, file, content, drafts)
        except (OSError, StoreError) as error:
            _log.error(
                "cannot write the pushed configuration; fix the cause and run `meshlb push` again",
                path=str(self._file.path),
                reason=str(error),
            )

    def _write_files(
        self, agreed: AgreedFile, file: PushedFile, content: bytes, drafts: Drafts
    ) -> None:
        """Write the main file, commit the drafts, and record `file` as applied. This blocks."""
        digest_on_disk = self._file.digest_on_disk()
        has_same_content = self._file.has_content(content)  # Included files may still differ.
        if not has_same_content and not self._is_from_push(agreed, digest_on_disk, None):
            backup_path = self._file.back_up(agreed.number, self._backup_folder)
            _log.warning(
                "the configuration file did not come from a push; saved a copy before"
                " overwriting it",
                copy=str(backup_path),
            )
        if drafts:
            copies = keep_unpushed_contents(
                self._file.path, file, agreed, self._record.applied.attachments, drafts.files
            )
            drafts.commit()
            if copies:
                _log.warning(
                    "a push has replaced files that did not come from a push; saved copies",
                    number=agreed.number,
                    copies=[*map(str, copies)],
                )
            drafts.clean_up()  # Before the push is reported as done.
        if not has_same_content:
            self._file.replace(content)
        if digest_on_disk != self._file.digest_on_disk():
            _log.info(
                "wrote to disk the configuration with this serial number, pushed by this user",
                number=agreed.number,
                by=file.by,
            )
        self._record.mark_applied(agreed, file)
