"""Applies certificates, CAs and revocation lists whose files are replaced, without a reload.

The files are polled, which works through any chain of symbolic links and on any file system. That
is done in a thread, as a file server may hang. New contents are checked by
`config.certificates.replacements`.
"""

import math
import stat
from collections.abc import Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import structlog
import trio

from meshlb.config import Settings
from meshlb.config.certificates.dates import utc_now
from meshlb.config.certificates.trust import TrustWarning
from meshlb.config.kept_files import TLS_FILE_OPTIONS, KeptPath, tables_of
from meshlb.core.clock.ticks import next_tick
from meshlb.errors import ConfigError
from meshlb.files.disk_threads import in_own_thread
from meshlb.node.config.reloading import Reloader
lazy from meshlb.config.certificates.loading import CRL_FILE_BYTES_MAX
lazy from meshlb.config.certificates.replacements import Replacements

CHECK_EVERY_S: Final = 2.0
"""How often the files are polled. A changed file is read once two polls find it the same."""

RETRY_EVERY_S: Final = 30.0
"""How often a refused file is tried again: its validity may have begun since."""

log = structlog.get_logger()

_in_thread = partial(in_own_thread, abandon_on_cancel=True)


class _FileVersion(NamedTuple):
    """The parts of a file's `stat` that show a change."""

    inode: tuple[int, ...] = ()
    """The (device, inode number), which changes when another file is renamed to this path."""
    size_and_mtime: tuple[int, ...] = ()
    """The (size, mtime in nanoseconds), which changes when the file is written."""
    ctime_ns: int = 0
    fault: str = ""
    """Why the file is unusable; empty if `stat` has found a regular file."""


class CertificateWatch:
    """Watches the TLS files of the settings in force, if `node.watch_certificates` is set."""

    def __init__(self, reloader: Reloader) -> None:
        self._reloader = reloader
        self._reloaded = trio.Event()
        self._settings: Settings | None = None
        """The settings from which `_contents_in_use` was made."""
        self._contents_in_use: dict[Path, bytes | None] = {}
        """The content that the node uses for each watched file; None if that is unknown."""
        self._versions: dict[Path, _FileVersion] = {}
        """The version of each file at the last poll."""
        self._renamed: set[Path] = set()
        """The files whose last change was a rename, so that they cannot be half written."""
        self._former_roots: set[str] = set()
        """The names of the root CAs that replacements may have removed."""
        self._unread: set[Path] = set()
        """The files that are to be read as soon as they have stopped changing."""
        self._refused: dict[Path, str] = {}
        """Why the new content of a file was refused."""
        self._reported: dict[Path, str] = {}
        """The refusals that have been logged, and that `warnings` shows."""
        self._retry_at = math.inf

    @property
    def warnings(self) -> list[TrustWarning]:
        """A warning for each file that has changed, but whose new content was refused."""
        template = "changed file {} was refused, and its previous content stays in use"
        return [
            TrustWarning(path, template.format(path.name), reason, is_error=False)
            for path, reason in sorted(self._reported.items())
        ]

    def on_reload(self) -> None:
        """Compare all files again: one may have been replaced since the reload has read it."""
        self._refused = {}
        self._reported = {}
        self._reloaded.set()

    async def run(self) -> None:
        """Poll until cancelled. While there is no file to watch, only a reload wakes the task."""
        while True:
            if self._reloaded.is_set():
                # Make each file count as changed. The other fields stay, so that a rename can still
                # be told from a write.
                self._versions = {
                    path: version._replace(ctime_ns=-1) for path, version in self._versions.items()
                }
            self._reloaded = trio.Event()
            has_files = self._reloader.settings.node.watch_certificates and await self._poll()
            # Poll at multiples of the interval, but not before half an interval has passed.
            check_at = next_tick(trio.current_time() + CHECK_EVERY_S / 2, CHECK_EVERY_S)
            with trio.move_on_at(check_at if has_files else math.inf):
                await self._reloaded.wait()

    async def _poll(self) -> bool:
        """Apply files that changed but are stable again; return whether any file is watched."""
        if (settings := self._reloader.settings) is not self._settings:
            self._contents_in_use = await _in_thread(_watched_files, settings)
            self._settings = settings
            self._unread.intersection_update(self._contents_in_use)

        changing = self._record_versions(await _in_thread(_versions_of, self._contents_in_use))
        self._unread |= changing
        has_files_to_try = self._unread - changing or trio.current_time() >= self._retry_at
        if has_files_to_try and not self._reloaded.is_set():
            await self._apply_files(settings, self._unread.union(self._refused) - changing)
        return bool(self._contents_in_use)

    def _record_versions(self, versions: dict[Path, _FileVersion]) -> set[Path]:
        """Store a poll's result, note which files were renamed, and return those that changed."""
        changing = {
            path for path, current in versions.items() if current != self._versions.get(path)
        }
        for path in changing:
            previous = self._versions.get(path, _FileVersion())
            current = versions[path]
            if previous.inode and previous.inode != current.inode:
                self._renamed.add(path)
            elif previous.size_and_mtime != current.size_and_mtime:
                self._renamed.discard(path)
        self._versions = versions
        return changing

    async def _apply_files(self, settings: Settings, files: set[Path]) -> None:
        """Read `files`, apply the new contents that are acceptable, and report the others."""
        versions = {path: self._versions[path] for path in files}
        accepted, refused = await _in_thread(self._read_and_validate, settings, versions)
        if accepted:
            try:
                if not await self._reloader.apply_file_contents(settings, accepted):
                    # A reload came first, or the node is leaving. The files stay unread.
                    return
                log.info("replaced certificate files applied", files=sorted(map(str, accepted)))
            except ConfigError as error:
                refused |= dict.fromkeys(accepted, "; ".join(error.faults))
        if not self._reloaded.is_set():
            self._unread -= files
            self._report(files, refused)

    def _read_and_validate(
        self, settings: Settings, versions: Mapping[Path, _FileVersion]
    ) -> tuple[dict[Path, bytes], dict[Path, str]]:
        """Return the new contents that can be used, and why the others cannot. Runs in a thread."""
        contents: dict[Path, bytes] = {}
        unreadable = {path: version.fault for path, version in versions.items() if version.fault}
        for path in versions.keys() - unreadable.keys():
            try:
                with open(path, "rb") as file:  # A `KeptPath` would open its old content.
                    content = file.read(CRL_FILE_BYTES_MAX + 1)
            except OSError as error:
                unreadable[path] = error.strerror or str(error)
                continue
            # Skip a file that has changed while it was read; the next poll notices it.
            if content != self._contents_in_use[path] and _version_of(path) == versions[path]:
                contents[path] = content
        if not contents:
            return {}, unreadable
        replacements = Replacements(
            contents, renamed=self._renamed, now=utc_now(), former_roots=self._former_roots
        )
        # This moves the files that cannot be used from `accepted` to `refused`.
        replacements.judge(settings)
        self._former_roots = replacements.former_roots
        return replacements.accepted, replacements.refused | unreadable

    def _report(self, tried: set[Path], refused: Mapping[Path, str]) -> None:
        """Record the result for the `tried` files, and log those that were refused twice.

        After a first refusal the file is just read again: a new key may only be waiting for its
        certificate.
        """
        for path in tried - refused.keys():
            self._refused.pop(path, None)
            self._reported.pop(path, None)
        for path, fault in refused.items():
            reason = fault.removeprefix(f"{path}: ")
            if path not in self._refused:
                self._unread.add(path)
            elif self._reported.get(path) != reason:
                self._reported[path] = reason
                log.warning(
                    "replaced certificate file refused; keeping the previous one",
                    file=str(path),
                    reason=reason,
                )
            self._refused[path] = reason
        self._retry_at = trio.current_time() + RETRY_EVERY_S if self._refused else math.inf


def _watched_files(settings: Settings) -> dict[Path, bytes | None]:
    """Map the path of each TLS file to its content in use; None if that is unknown.

    The content is known for a `KeptPath`, a path that keeps its file's content in memory.
    """
    return {
        Path(str(path)): path.content if isinstance(path, KeptPath) else None
        for table in tables_of(settings)
        for option, path in vars(table).items()
        if option in TLS_FILE_OPTIONS and isinstance(path, Path)
    }


def _versions_of(files: Iterable[Path]) -> dict[Path, _FileVersion]:
    return {path: _version_of(path) for path in files}


def _version_of(path: Path) -> _FileVersion:
    try:
        status = path.stat()
    except OSError as error:
        return _FileVersion(fault=error.strerror or str(error))
    if not stat.S_ISREG(status.st_mode):
        return _FileVersion(fault="not a regular file")
    inode = (status.st_dev, status.st_ino)
    size_and_mtime = (status.st_size, status.st_mtime_ns)
    return _FileVersion(inode, size_and_mtime, status.st_ctime_ns)
