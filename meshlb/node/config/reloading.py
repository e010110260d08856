"""Reloads a node: reads its configuration again, and applies it without losing a connection.

First everything is read and checked, then everything that can fail is prepared, and then all
changes are committed in one step. So an error in the file changes nothing. The name of a node, its
ports and its directory stay the same until a restart: a file that changes them is refused as a
whole, so that a node never applies half of a file.

A bug makes a reload fail as an error in the file does. If the bug interrupts the commit, the
previous settings are applied again; where that is impossible, `PartlyAppliedError` says so.

Five methods apply settings, one at a time: `reload` reads the node's file, `try_pushed_settings`
takes a pushed file, `refresh_sites` follows Kubernetes, `apply_file_contents` follows new
certificates or credentials, and `rebind_listeners` moves listeners after an upgrade. Each runs
`DataPlane.prepare` and `_commit_or_undo`. If files were read, `_publish_settings` then passes the
settings to the rest of the node.

A push gives all nodes the same file. The data plane is the part of a process that proxies traffic.
Sites are the routes and pools that come from Kubernetes.
"""

import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import structlog
import trio

from meshlb.cluster.fitness import SicknessPolicy
from meshlb.cluster.mesh import Mesh
from meshlb.cluster.options import ClusterOptions
from meshlb.config import Settings
from meshlb.config.advice import dropped_cookie_prefixes
from meshlb.config.certificates.dates import Lifetime, utc_now
from meshlb.config.certificates.trust import TrustFact
from meshlb.config.changes import Difference, differences
from meshlb.config.credential_files import REVOKED_FILE, pack_revoked, saved_revoked, why_refused
from meshlb.config.kept_files import with_contents, with_snapshots_if_needed
from meshlb.config.named_files import NamedFiles, plain_path, read_named_files, replaced_files
from meshlb.errors import ConfigError, ListenError, StoreError, ValuesError
from meshlb.files.disk_threads import in_own_thread
from meshlb.hooks import Notification
from meshlb.logs.bugs import report_bug
from meshlb.net.containment import Contained
from meshlb.node.backends.overrides import AppliedOverrides
from meshlb.node.config.warnings import CertificateDates, log_setting_warnings
from meshlb.node.credentials import NodeSecrets
from meshlb.node.serving import Serving
from meshlb.proxy.data_plane.reload_preparation import PreparedChange
from meshlb.proxy.logs import access_log
from meshlb.records import dataclass
from meshlb.store.files import write_private

WAITING_MAX = 8
"""The number of reloads that may wait for the one under way; further ones are refused."""

REBIND_TRIES_MAX = 60
"""How many times to try to move the listeners to their new addresses after an upgrade."""
REBIND_EVERY_S = 0.5
"""The pause between attempts to bind a listener whose address the previous process may still
use."""

NOT_RELOADED = "not_reloaded"
"""The code of a `ConfigError` whose cause is the node's state, and not its file."""

COMPONENT = "configuration changes"
"""The name of this component in bug reports."""

log = structlog.get_logger()


class PartlyAppliedError(ConfigError):
    """A bug has interrupted a change, which could not be undone."""

    def __init__(self) -> None:
        remedy = "reload again, or restart the node"
        super().__init__(
            [f"an internal error has left the change partly applied; {remedy}"], code=NOT_RELOADED
        )


@contextmanager
def as_config_errors() -> Iterator[None]:
    """Turn every exception into a `ConfigError`, and report an unexpected one as a bug."""
    try:
        yield
    except ConfigError:
        raise
    except (OSError, StoreError, ValuesError) as error:
        raise ConfigError([str(error)], code=NOT_RELOADED) from error
    except Exception as error:
        report_bug(COMPONENT)
        fault = f"internal error ({type(error).__name__}); the node's log has the traceback"
        raise ConfigError([fault], code=NOT_RELOADED) from error


@dataclass(frozen=True, slots=True)
class ReloadFailure:
    """A reload that failed."""

    at: float
    """The time of the failure, in seconds of the wall clock."""
    faults: tuple[str, ...]
    """The error messages."""
    is_from_file_update: bool = False
    """Whether only `apply_file_contents` has failed, so that its next success clears this."""
    previous: ReloadFailure | None = None
    """The failure before this one, which is reported again once `apply_file_contents` succeeds."""


class _Reading(NamedTuple):
    """Settings that have been loaded, with all that is read together with them."""

    settings: Settings
    cluster_options: ClusterOptions | None
    credentials: NodeSecrets
    files: NamedFiles
    changes: tuple[Difference, ...]
    """The differences from the settings and files in force."""


class Reloader(SicknessPolicy):
    """Applies configurations to a running node.

    Attributes:
        credentials: the secrets for the admin API and for Redis clients that are in force.
        settings: the settings in force.
        files: the contents in force of the files that they name, such as certificates.
        certificate_dates: when the certificates in use expire.
        loaded_at: when the settings were applied, in seconds of the wall clock.
        last_failure: the latest failure; None once a reload has succeeded.
        warnings: results of the last reload that the operator may not expect, such as a weight
            that was set by a command, and still overrides the new weight in the file.
        on_change: called with new settings once they are in force.
        on_credentials: like `on_change`, but also called when only the files of certificates or
            credentials have changed.
        succeeded: the number of successful reloads.
        failed: the number of failed reloads.
    """

    def __init__(
        self,
        load: Callable[[], Settings],
        settings: Settings,
        *,
        folder: Path,
        mesh: Mesh,
        serving: Serving,
        overrides: AppliedOverrides,
        add_sites: Callable[[Settings], Settings],
        site_lifetimes: Callable[[], Iterable[Lifetime | TrustFact]] = tuple,
        revoked: frozenset[tuple[str, bytes]] = frozenset(),
        data_dir: Path | None = None,
    ) -> None:
        """Store the dependencies, and read the credentials.

        Args:
            load: reads and checks the file; it may block, and raises `ConfigError`.
            settings: the settings with which the node was started.
            folder: the folder of the configuration file.
            mesh: the mesh of this node.
            serving: the part of this node that serves clients.
            overrides: applies the states, weights and splits that operators have set by commands.
            add_sites: adds the routes and pools that come from Kubernetes instead of the file.
            site_lifetimes: returns the expiry dates of certificates that are not from the file.
            revoked: the (kind, digest) of each credential that the node knew to be revoked before
                an upgrade.
            data_dir: the folder in which revoked credentials are saved; None saves none.

        Raises:
            ListenError: the token or the password cannot be read.
        """
        self._data_dir = data_dir
        self._saved_revoked = saved_revoked(data_dir)
        try:
            self.credentials = NodeSecrets.read(settings, revoked | self._saved_revoked)
        except ValueError as error:
            raise ListenError(str(error)) from error
        for file in self.credentials.revoked_files:
            log.error("revoked credential refused", credential=file.label, reason=why_refused(file))
        self._load = load
        self._folder = folder
        self._mesh = mesh
        self._serving = serving
        self._overrides = overrides
        self._add_sites = add_sites
        self._lock = trio.Lock()
        """Lets only one change of the settings run at a time."""
        self._waiting_count = 0
        self._is_partly_applied = False
        """Whether a failed commit has left the data plane with a mix of old and new settings."""
        self._node_started = trio.Event()
        self.settings = settings
        self.files = read_named_files(settings)
        self._site_lifetimes = site_lifetimes
        self.certificate_dates = CertificateDates(settings, site_lifetimes)
        self.loaded_at = time.time()
        self.last_failure: ReloadFailure | None = None
        self.warnings: tuple[str, ...] = ()
        self.on_change: Notification[Settings] = Notification()
        self.on_credentials: Notification[Settings] = Notification()
        self.succeeded = self.failed = 0
        self._save_revoked()

    @property
    def is_waiting(self) -> bool:
        """Whether a reload is queued, and has not read the file yet."""
        return self._waiting_count > 0

    def only_reports_sickness(self) -> bool:
        cluster = self.settings.cluster
        return cluster is not None and cluster.on_sickness == "report"

    def allow_reloads(self) -> None:
        """Let waiting reloads proceed, as the node has started."""
        self._node_started.set()

    async def reload(self) -> tuple[Difference, ...]:
        """Read the file and apply it; one reload at a time.

        Returns:
            The differences between the two configurations.

        Raises:
            ConfigError: lists every error in the file, and every other obstacle; nothing has
                changed.
        """
        if self._waiting_count >= WAITING_MAX:
            raise ConfigError(
                [f"{WAITING_MAX} reloads are already waiting; try again"], code=NOT_RELOADED
            )
        self._waiting_count += 1
        try:
            await self._node_started.wait()
            await self._lock.acquire()
        finally:
            self._waiting_count -= 1

        try:
            with as_config_errors():
                return await self._reload(self._load, _always_apply)
        except ConfigError as error:
            self.last_failure = ReloadFailure(time.time(), tuple(error.faults))
            self.failed += 1
            if isinstance(error, PartlyAppliedError):
                log.error("reload failed, and is partly applied", faults=error.faults)
            else:
                log.error("reload failed; nothing was changed", faults=error.faults)
            raise
        finally:
            self._lock.release()

    @asynccontextmanager
    async def _exclusive_change(self) -> AsyncIterator[None]:
        """Hold the reload lock, after waiting for the node's start.

        Any exception in the block becomes a `ConfigError`.
        """
        await self._node_started.wait()
        async with self._lock:
            with as_config_errors():
                yield

    async def try_pushed_settings(
        self,
        load: Callable[[], Settings],
        should_apply: Callable[[], Awaitable[bool]],
        *,
        is_for_upgrade: bool,
    ) -> None:
        """Prepare a reload with the settings of a push, and apply them if `should_apply` agrees.

        No other reload runs in between.

        Args:
            load: reads and checks the settings, like `load` of `__init__`.
            should_apply: returns whether to apply the settings; it may take a while.
            is_for_upgrade: call `should_apply` even if only an upgrade can apply the settings. The
                running settings then stay as they are.

        Raises:
            ConfigError: as for `reload`, but this is not recorded as a failed reload.
        """
        async with self._exclusive_change():
            await self._reload(load, should_apply, is_for_upgrade=is_for_upgrade)

    async def refresh_sites(self) -> None:
        """Apply the settings again, because the routes and pools from Kubernetes have changed.

        Raises:
            ConfigError: they cannot be applied; nothing has changed.
        """
        async with self._exclusive_change():
            settings = self._add_sites(self.settings)
            if self._is_partly_applied:
                settings = _for_full_reload(settings)
            change = await self._serving.plane.prepare(settings)
            if self._serving.handover.is_paused:
                # A hot upgrade is under way. If it fails, this process joins the cluster again, and
                # applies the settings then.
                change.close()
                return
            await self._commit_or_undo(change)
            await self._serving.wait_for_workers(change.changed_pool_names)

    async def apply_file_contents(
        self, base_settings: Settings, contents: Mapping[Path, bytes]
    ) -> bool:
        """Apply `base_settings` again, with new `contents` of certificates or credentials.

        Returns:
            False if nothing was done, because `base_settings` is no longer in force, or the node is
            leaving or being upgraded.

        Raises:
            ConfigError: the contents cannot be applied; nothing has changed.
        """

        def load() -> Settings:
            return with_contents(_for_full_reload(base_settings), contents)

        async with self._exclusive_change():
            plane = self._serving.plane
            if self.settings is not base_settings or plane.draining:
                return False
            reading = await in_own_thread(self._read, load)
            change = await plane.prepare(self._add_sites(reading.settings), check_writable=False)
            if self._serving.handover.is_paused:  # A hot upgrade is under way.
                change.close()
                return False
            await self._commit_or_undo(change)
            # Other files may have been edited, and wait for the next reload.
            applied = {plain_path(path) for path in contents} & reading.files.keys()
            files = {**self.files, **{path: reading.files[path] for path in applied}}
            self._publish_settings(reading._replace(files=files))
            with Contained(COMPONENT):
                await self._serving.wait_for_workers()
                await self._read_certificate_dates()
            return True

    async def _commit_or_undo(self, change: PreparedChange) -> tuple[str, ...]:
        """Call `_commit` and return its result; if it fails, restore the previous settings.

        A successful commit does not yield to other tasks.

        Raises:
            ConfigError: the commit has failed. `PartlyAppliedError` if the undo has failed too.
        """
        plane = self._serving.plane
        previous_settings = plane.settings
        try:
            with as_config_errors():
                return self._commit(change)
        except ConfigError as error:
            self._is_partly_applied = True  # The `_commit` below clears this if it succeeds.
            with suppress(ConfigError), as_config_errors():
                # Close the sockets of the failed change that no listener has taken.
                new_sockets = {*change.sockets.by_name.values()}
                for sock in new_sockets - {held.sock for held in plane.listeners.held_sockets}:
                    sock.close()
                self._commit(
                    await plane.prepare(_for_full_reload(previous_settings), check_writable=False)
                )
                await self._serving.wait_for_workers()
            if self._is_partly_applied:
                # The commit cannot be undone, so make the node's other processes follow it.
                self._serving.finish_commit()
                raise PartlyAppliedError from error
            raise

    def _commit(self, change: PreparedChange) -> tuple[str, ...]:
        """Apply a change; return a warning for each override that takes precedence over it."""
        backends = self._serving.backends(change.changed_pool_names)
        old_weights = {backend: backend.configured_weight for _, backend in backends}
        old_splits = self._serving.plane.settings.splits
        overrides = self._overrides
        self._serving.commit(change)
        override_warnings = (
            *overrides.apply_after_reload(old_weights, change.changed_pool_names),
            *overrides.splits_after_reload(old_splits),
        )
        self._is_partly_applied = False
        return override_warnings

    async def rebind_listeners(self) -> None:
        """Move listeners to their configured addresses, after an upgrade that has changed these.

        The previous process had clients at the old addresses, and may need a moment to exit.
        """
        for tries_left in reversed(range(REBIND_TRIES_MAX)):
            async with self._lock:
                plane = self._serving.plane
                if (
                    plane.listeners_match_settings
                    or plane.draining
                    or self._serving.handover.is_paused
                ):
                    return
                try:
                    with as_config_errors():
                        change = await plane.prepare(self._add_sites(self.settings))
                        await self._commit_or_undo(change)
                        await self._serving.wait_for_workers()
                except ConfigError as error:
                    if not tries_left:
                        self.last_failure = ReloadFailure(time.time(), tuple(error.faults))
                        log.error(
                            "cannot move listeners to their new addresses; keeping the old ones",
                            faults=error.faults,
                        )
            await trio.sleep(REBIND_EVERY_S)

    async def _reload(
        self,
        load: Callable[[], Settings],
        should_apply: Callable[[], Awaitable[bool]],
        *,
        is_for_upgrade: bool = False,
    ) -> tuple[Difference, ...]:
        """Read, check, prepare and apply settings; return the differences that were applied."""
        reading = await in_own_thread(self._read, load)
        settings, cluster_options, _, _, changes = reading

        # Some changes need a new process. A push for an upgrade may have them, but is then only
        # checked here, not applied. Even such a push cannot change what identifies this node, or
        # what has to differ between nodes.
        refused = not_reloadable = [
            difference for difference in changes if difference.needs_restart
        ]
        if is_for_upgrade:
            refused = [
                difference
                for difference in not_reloadable
                if difference.changes_identity or difference.is_per_node
            ]
        is_push = load is not self._load
        faults = [f"{difference}; {_remedy(difference, is_push=is_push)}" for difference in refused]
        if cluster_options is not None and self._mesh.keys is not None:
            refusal = self._mesh.keys.why_unusable(cluster_options.secrets)
            if refusal is not None:
                raise ConfigError([*faults, f"cluster.secrets: {refusal}"])
        if faults:
            needs_restart = any(difference.restart_steps for difference in refused)
            raise ConfigError(faults, code="needs_restart" if needs_restart else "needs_upgrade")
        self._refuse_if_leaving()

        change = await self._serving.plane.prepare(self._add_sites(settings))
        try:
            is_confirmed = await should_apply()
            self._refuse_if_leaving()  # A drain or an upgrade may have begun meanwhile.
        except BaseException:
            change.close()
            raise
        if not_reloadable or not is_confirmed:
            change.close()
            return ()

        # No other task runs until all changes are made.
        override_warnings = await self._commit_or_undo(change)
        self.warnings = (*override_warnings, *dropped_cookie_prefixes(self.settings, settings))
        self._publish_settings(reading, self.on_change.notify)
        self.loaded_at = time.time()
        self.last_failure = None
        self.succeeded += 1
        with Contained(COMPONENT):  # The settings are in force, whatever happens now.
            await self._finish(settings, changes)
        return changes

    async def _finish(self, settings: Settings, applied: Iterable[Difference]) -> None:
        """Wait for the workers and the disk, and log the reload with its warnings."""
        await self._serving.wait_for_workers()
        # Let the disk writes finish: the next start may find only the new secrets in the file.
        await self._mesh.disk.wait()
        changes = [*map(str, applied), *self.warnings]
        log.info("configuration reloaded", changes=changes)
        # Create new access logs now, as their readers expect the file before its first line.
        with suppress(ConfigError):
            await in_own_thread(access_log.check_log_files, settings.listeners, settings.redis)
        await in_own_thread(log_setting_warnings, settings)
        await self._read_certificate_dates()

    def _publish_settings(self, reading: _Reading, *callbacks: Callable[[Settings], None]) -> None:
        """Give the settings to the rest of the node, even if one part fails to take them.

        This is never undone, as that could bring back a revoked secret.

        Args:
            callbacks: further callbacks to call with the settings, after `on_credentials`.

        Raises:
            PartlyAppliedError: a bug has kept one part from taking them.
        """
        # This context reports an exception in its block as a bug, and carries on.
        contain_bugs = Contained(COMPONENT)
        if reading.cluster_options is not None:
            with contain_bugs:
                self._mesh.reconfigure(reading.cluster_options)
        self.settings = reading.settings
        self.credentials = reading.credentials
        self.files = reading.files
        with contain_bugs:
            self._save_revoked()
        for callback in self.on_credentials.notify, *callbacks:
            with contain_bugs:
                callback(reading.settings)

        if self.last_failure is not None and self.last_failure.is_from_file_update:
            self.last_failure = self.last_failure.previous
        if contain_bugs.has_failed:
            # Record the failure also after a push or a rotation, whose next attempt may find
            # nothing left to do.
            error = PartlyAppliedError()
            self.last_failure = ReloadFailure(
                time.time(),
                tuple(error.faults),
                # Only `apply_file_contents` passes no callbacks.
                is_from_file_update=not callbacks,
                previous=None if callbacks else self.last_failure,
            )
            raise error

    def _save_revoked(self) -> None:
        """Save revoked credentials for the next start; if that fails, the next reload retries."""
        folder = self._data_dir
        revoked = self.credentials.revoked
        if folder is None or revoked == self._saved_revoked:
            return

        def save() -> None:
            try:
                write_private(folder / REVOKED_FILE, pack_revoked(revoked))
                self._saved_revoked = revoked
            except StoreError as error:
                log.warning("cannot save the list of revoked credentials", reason=str(error))

        self._mesh.disk.submit(REVOKED_FILE, save)

    async def _read_certificate_dates(self) -> None:
        self.certificate_dates = await in_own_thread(
            CertificateDates, self.settings, self._site_lifetimes, self.certificate_dates
        )
        self.certificate_dates.warn(utc_now())

    def _refuse_if_leaving(self) -> None:
        if self._serving.plane.draining:
            raise ConfigError(
                ["the node is leaving and cannot change its configuration"], code=NOT_RELOADED
            )
        if self._serving.handover.is_paused:
            raise ConfigError(
                ["another process is about to take over; reload after the upgrade"],
                code=NOT_RELOADED,
            )

    def _read(self, load: Callable[[], Settings]) -> _Reading:
        """Load the settings, and compare them with those in force.

        This runs in a thread, as it takes a while with thousands of backends.
        """
        # Keep the contents of named files in memory if one of them may be replaced without a
        # reload.
        settings = with_snapshots_if_needed(load())
        cluster = settings.cluster
        options = None if cluster is None else ClusterOptions.of(cluster)
        try:
            credentials = NodeSecrets.read(settings, self.credentials.revoked)
        except ValueError as error:  # The file has changed since `load`.
            raise ConfigError([str(error)]) from None
        # A revoked credential that the node started with must not hold up other changes.
        already_loaded = {(file.label, file.digest) for file in self.credentials.files}
        newly_refused = [
            revoked_file
            for revoked_file in credentials.revoked_files
            if (revoked_file.label, revoked_file.digest) not in already_loaded
        ]
        if newly_refused:
            raise ConfigError([why_refused(file) for file in newly_refused])
        files = read_named_files(settings)
        return _Reading(settings, options, credentials, files, self.changes_to(settings, files))

    def changes_to(self, settings: Settings, files: NamedFiles) -> tuple[Difference, ...]:
        """Compare `settings`, and the `files` that they name, with those in force."""
        before = self.settings
        keys = self._mesh.keys
        cluster = settings.cluster
        if cluster and before.cluster and keys and cluster.secrets == keys.keyring.secrets:
            # The file lists the secrets that the keyring already has, so they are no change.
            with_same_secrets = before.cluster.model_copy(update={"secrets": cluster.secrets})
            before = before.model_copy(update={"cluster": with_same_secrets})
        return *differences(before, settings), *replaced_files(self.files, files, self._folder)


def _for_full_reload(settings: Settings) -> Settings:
    """Return settings that make the data plane rebuild everything.

    The listeners are copied: with the same objects, it would assume that only the sites from
    Kubernetes have changed.
    """
    listeners = tuple(listener.model_copy() for listener in settings.listeners)
    return settings.model_copy(update={"listeners": listeners})


async def _always_apply() -> bool:
    return True


def _remedy(refused: Difference, *, is_push: bool) -> str:
    """Return the advice for the operator about a change that a reload cannot apply."""
    if is_push and refused.is_per_node:
        return (
            "a setting that differs between nodes belongs in each node's `own_file`, and a push"
            " does not apply it; if you have changed it there, first upgrade or restart that node"
        )
    if refused.restart_steps:
        return refused.restart_steps
    if is_push:
        return "use `meshlb push --upgrade`, or --for-upgrade to upgrade the nodes later"
    return "this needs `meshlb upgrade`, or a restart"
