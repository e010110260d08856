"""A reload: the configuration file is read again and applied, without losing a connection.

First everything is read and checked, then everything that can fail is prepared, and then all
changes are made in one step. So a fault changes nothing. The name of a node, its ports and its
directory stay the same until a restart: a file that changes them is refused as a whole, so that a
node never applies half of a file.

A bug fails a reload like a fault in the file. If it interrupts the step that makes the changes, the
previous rules are applied again; where that is impossible, `PartlyAppliedError` says so.

Five calls apply settings, one at a time: `reload` reads the node's file, `try_out` takes a pushed
one, `refresh` follows Kubernetes, `use_files` follows new certificates or credentials, and `settle`
moves listeners after an upgrade. Each runs `DataPlane.prepare` and `_commit_or_undo`. If files were
read, `_adopt` then passes the settings to the rest of the node.
"""

import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

import structlog
import trio

from meshlb.cluster.mesh import Mesh
from meshlb.cluster.options import ClusterOptions
from meshlb.config import Settings
from meshlb.config.advice import dropped_cookie_prefixes
from meshlb.config.certificates.dates import Lifetime, utc_now
from meshlb.config.certificates.trust import TrustFact
from meshlb.config.changes import Difference, differences
from meshlb.config.credential_files import REVOKED_FILE, pack_revoked, saved_revoked, why_refused
from meshlb.config.kept_files import kept_if_needed, with_contents
from meshlb.errors import ConfigError, ListenError, StoreError, ValuesError
from meshlb.files.disk_threads import in_own_thread
from meshlb.logs.bugs import report_bug
from meshlb.net.containment import Contained
from meshlb.node.config.warnings import CertificateDates, advise
from meshlb.node.credentials import NodeSecrets
from meshlb.node.overrides import AppliedOverrides
from meshlb.node.serving import Serving
from meshlb.proxy.data_plane.reload_preparation import PreparedChange
from meshlb.proxy.logs import access_log
from meshlb.records import dataclass
from meshlb.store.files import write_private

WAITING_MAX = 8
"""The number of reloads that may wait for the one under way; further ones are refused."""

SETTLE_TRIES_MAX = 60
SETTLE_EVERY_S = 0.5
"""The pause between attempts to bind a listener whose address the previous process may still
use."""

PART = "configuration changes"

log = structlog.get_logger()


class PartlyAppliedError(ConfigError):
    """A bug has interrupted a change, which could not be undone."""

    def __init__(self) -> None:
        remedy = "reload again, or restart the node"
        super().__init__([f"an internal error has left the change partly applied; {remedy}"])


@contextmanager
def errors_as_faults() -> Iterator[None]:
    """Turn every exception into a `ConfigError`, and report an unexpected one as a bug."""
    try:
        yield
    except ConfigError:
        raise
    except (OSError, StoreError, ValuesError) as error:
        raise ConfigError([str(error)]) from error
    except Exception as error:
        report_bug(PART)
        fault = f"internal error ({type(error).__name__}); the node's log has the traceback"
        raise ConfigError([fault]) from error


@dataclass(frozen=True, slots=True)
class ReloadFailure:
    """A reload that failed."""

    at: float
    """The time of the failure, in seconds of the wall clock."""
    faults: tuple[str, ...]
    is_of_files: bool = False
    """Whether only `use_files` has failed, so that its next success clears this failure."""
    earlier: "ReloadFailure | None" = None
    """The failure before this one, which is reported again once `use_files` succeeds."""


class Reloader:
    """Applies configurations to a running node.

    Attributes:
        credentials: the secrets for the admin API and for Redis clients that are in force.
        settings: the settings in force.
        dates: when the certificates in use expire.
        loaded_at: when the settings were applied, in seconds of the wall clock.
        last_failure: the latest failure; None once a reload has succeeded.
        warnings: what the last reload did that the operator may not expect, such as an earlier
            override that still applies in place of a new weight.
        on_change: called with new settings once they are in force.
        on_credentials: the same, but also called when only certificate files have changed.
        succeeded: the number of successful reloads.
        failed: the number of failed reloads.
    """

    def __init__(
        self,
        load: Callable[[], Settings],
        settings: Settings,
        *,
        mesh: Mesh,
        serving: Serving,
        overrides: AppliedOverrides,
        complete: Callable[[Settings], Settings] = lambda settings: settings,
        site_lifetimes: Callable[[], Iterable[Lifetime | TrustFact]] = tuple,
        revoked: frozenset[tuple[str, bytes]] = frozenset(),
    ) -> None:
        """Store the dependencies, and read the credentials.

        Args:
            load: reads and checks the file; it may block, and raises `ConfigError`.
            settings: the settings with which the node was started.
            mesh: the mesh of this node.
            serving: the part of this node that serves clients.
            overrides: puts operators' overrides in force.
            complete: adds the routes and pools that do not come from the file; see `refresh`.
            site_lifetimes: returns the expiry dates of certificates that are not from the file.
            revoked: the credentials that the node knew to be revoked before an upgrade.

        Raises:
            ListenError: the token or the password cannot be read.
        """
        self._saved_revoked = saved_revoked(settings)
        try:
            self.credentials = NodeSecrets.read(settings, revoked | self._saved_revoked)
        except ValueError as error:
            raise ListenError(str(error)) from error
        for file in self.credentials.refused:
            log.error("revoked credential refused", credential=file.label, reason=why_refused(file))
        self._load = load
        self._mesh = mesh
        self._serving = serving
        self._overrides = overrides
        self._complete = complete
        self._turn = trio.Lock()
        self._waiting = 0
        self._is_partly_applied = False
        self._may_begin = trio.Event()
        self.settings = settings
        self._site_lifetimes = site_lifetimes
        self.dates = CertificateDates(settings, site_lifetimes)
        self.loaded_at = time.time()
        self.last_failure: ReloadFailure | None = None
        self.warnings: tuple[str, ...] = ()
        self.on_change: Callable[[Settings], None] = lambda settings: None
        self.on_credentials: Callable[[Settings], None] = lambda settings: None
        self.succeeded = self.failed = 0
        self._save_revoked()

    @property
    def is_waiting(self) -> bool:
        """Whether a reload is waiting that has not read the file yet."""
        return self._waiting > 0

    def begin(self) -> None:
        """Let waiting reloads proceed, as the node has started."""
        self._may_begin.set()

    async def reload(self) -> tuple[Difference, ...]:
        """Read the file and apply it; one reload at a time.

        Returns:
            The differences between the two configurations.

        Raises:
            ConfigError: lists every fault of the file, and every other obstacle; nothing has
                changed.
        """
        if self._waiting >= WAITING_MAX:
            raise ConfigError([f"{WAITING_MAX} reloads are already waiting; try again"])
        self._waiting += 1
        try:
            await self._may_begin.wait()
            await self._turn.acquire()
        finally:
            self._waiting -= 1
        try:
            with errors_as_faults():
                return await self._reload(self._load, _at_once)
        except ConfigError as error:
            self.last_failure = ReloadFailure(time.time(), tuple(error.faults))
            self.failed += 1
            if isinstance(error, PartlyAppliedError):
                log.error("reload failed, and is partly applied", faults=error.faults)
            else:
                log.error("reload failed; nothing was changed", faults=error.faults)
            raise
        finally:
            self._turn.release()

    @asynccontextmanager
    async def _changing(self) -> AsyncIterator[None]:
        """Wait for the node's start and for other changes; the block raises only `ConfigError`."""
        await self._may_begin.wait()
        async with self._turn:
            with errors_as_faults():
                yield

    async def try_out(
        self,
        load: Callable[[], Settings],
        may_begin: Callable[[], Awaitable[bool]],
        *,
        is_for_upgrade: bool,
    ) -> None:
        """Prepare everything for other settings than the file's, and apply them if confirmed.

        No other reload runs in between.

        Args:
            load: reads and checks the settings, like `load` of `__init__`.
            may_begin: returns whether to apply the settings; it may take a while.
            is_for_upgrade: call `may_begin` even if only an upgrade can apply the settings, which
                then changes nothing here.

        Raises:
            ConfigError: as for `reload`, but this is not recorded as a failed reload.
        """
        async with self._changing():
            await self._reload(load, may_begin, is_for_upgrade=is_for_upgrade)

    async def refresh(self) -> None:
        """Apply the settings again, as the routes and pools that `complete` adds have changed.

        Raises:
            ConfigError: they cannot be applied; nothing has changed.
        """
        async with self._changing():
            settings = self._complete(self.settings)
            if self._is_partly_applied:
                settings = _for_full_reload(settings)
            change = await self._serving.plane.prepare(settings)
            if self._serving.handover.is_paused:
                # The next membership, if there is one, applies the settings.
                change.close()
                return
            await self._commit_or_undo(change)
            await self._serving.caught_up(change.among)

    async def use_files(self, basis: Settings, contents: Mapping[Path, bytes]) -> bool:
        """Apply the settings `basis` again, with new `contents` of some of their files.

        Returns:
            False if nothing was done, because other settings are in force or the node is leaving.

        Raises:
            ConfigError: the contents cannot be applied; nothing has changed.
        """

        def load() -> Settings:
            return with_contents(_for_full_reload(basis), contents)

        async with self._changing():
            plane = self._serving.plane
            if self.settings is not basis or plane.draining:
                return False
            settings, cluster, credentials, _ = await in_own_thread(self._read, load)
            change = await plane.prepare(self._complete(settings), tries_writing=False)
            if self._serving.handover.is_paused:
                change.close()
                return False
            await self._commit_or_undo(change)
            self._adopt(settings, cluster, credentials)
            with Contained(PART):
                await self._serving.caught_up()
                await self._read_dates()
            return True

    async def _commit_or_undo(self, change: PreparedChange) -> tuple[str, ...]:
        """Do as `_commit`, without a checkpoint; if that fails, restore the previous rules."""
        plane = self._serving.plane
        before = plane.settings
        try:
            with errors_as_faults():
                return self._commit(change)
        except ConfigError as error:
            self._is_partly_applied = True
            with suppress(ConfigError), errors_as_faults():
                wanted = {*change.sockets.by_name.values()}
                for sock in wanted - {it.sock for it in plane.listeners.held_sockets}:
                    sock.close()
                self._commit(await plane.prepare(_for_full_reload(before), tries_writing=False))
                await self._serving.caught_up()
            if self._is_partly_applied:
                self._serving.finish_commit()
                raise PartlyAppliedError from error
            raise

    def _commit(self, change: PreparedChange) -> tuple[str, ...]:
        """Apply a change; return a line for each override that takes precedence over it."""
        backends = self._serving.backends(change.among)
        weights = {backend: backend.configured_weight for _, backend in backends}
        splits = self._serving.plane.settings.splits
        overrides = self._overrides
        self._serving.commit(change)
        met = (
            *overrides.apply_after_reload(weights, change.among),
            *overrides.splits_after_reload(splits),
        )
        self._is_partly_applied = False
        return met

    async def settle(self) -> None:
        """Move listeners to their configured addresses, after an upgrade that has changed these.

        The previous process had clients there, and may need a moment to end.
        """
        for left in reversed(range(SETTLE_TRIES_MAX)):
            async with self._turn:
                plane = self._serving.plane
                if plane.is_settled or plane.draining or self._serving.handover.is_paused:
                    return
                try:
                    with errors_as_faults():
                        change = await plane.prepare(self._complete(self.settings))
                        await self._commit_or_undo(change)
                        await self._serving.caught_up()
                except ConfigError as error:
                    if not left:
                        self.last_failure = ReloadFailure(time.time(), tuple(error.faults))
                        log.error(
                            "cannot move listeners to their new addresses; keeping the old ones",
                            faults=error.faults,
                        )
            await trio.sleep(SETTLE_EVERY_S)

    async def _reload(
        self,
        load: Callable[[], Settings],
        may_begin: Callable[[], Awaitable[bool]],
        *,
        is_for_upgrade: bool = False,
    ) -> tuple[Difference, ...]:
        settings, cluster, credentials, found = await in_own_thread(self._read, load)
        # `late` changes need a new process. A push for an upgrade may have them, but is then only
        # checked here, not applied.
        refused = late = [each for each in found if each.needs_restart]
        if is_for_upgrade:
            refused = [each for each in late if each.needs_another_node or each.is_own]
        is_common = load is not self._load  # The settings come from a push.
        faults = [f"{each}; {_remedy(each, is_common=is_common)}" for each in refused]
        if cluster is not None and self._mesh.keys is not None:
            refusal = self._mesh.keys.refusal_of(cluster.secrets)
            faults += [f"cluster.secrets: {refusal}"] if refusal is not None else []
        if faults:
            raise ConfigError(faults)
        self._refuse_if_leaving()
        change = await self._serving.plane.prepare(self._complete(settings))
        try:
            is_wanted = await may_begin()
            self._refuse_if_leaving()
        except BaseException:
            change.close()
            raise
        if late or not is_wanted:
            change.close()
            return ()
        # No other task runs until all changes are made.
        overridden = await self._commit_or_undo(change)
        self.warnings = (*overridden, *dropped_cookie_prefixes(self.settings, settings))
        self._adopt(settings, cluster, credentials, self.on_change)
        self.loaded_at = time.time()
        self.last_failure = None
        self.succeeded += 1
        with Contained(PART):  # The settings are in force, whatever happens now.
            await self._finish(settings, found)
        return found

    async def _finish(self, settings: Settings, found: Iterable[Difference]) -> None:
        """Wait for the workers and the disk, and log the reload with its warnings."""
        await self._serving.caught_up()
        await self._mesh.disk.wait()  # The next start may have only the new secrets.
        changes = [*map(str, found), *self.warnings]
        log.info("configuration reloaded", changes=changes)
        with suppress(ConfigError):  # Readers of a new log expect the file before its first line.
            await in_own_thread(access_log.try_out, settings.listeners, settings.redis_clients)
        await in_own_thread(advise, settings)
        await self._read_dates()

    def _adopt(
        self,
        settings: Settings,
        cluster: ClusterOptions | None,
        credentials: NodeSecrets,
        *followers: Callable[[Settings], None],
    ) -> None:
        """Give the settings to the rest of the node, even if one part fails to take them.

        This is never undone, as that could bring back a revoked secret.
        """
        step = Contained(PART)
        if cluster is not None:
            with step:
                self._mesh.reconfigure(cluster)
        self.settings = settings
        self.credentials = credentials
        with step:
            self._save_revoked()
        for follow in self.on_credentials, *followers:
            with step:
                follow(settings)
        if self.last_failure is not None and self.last_failure.is_of_files:
            self.last_failure = self.last_failure.earlier
        if step.has_failed:
            # Also after a push or a rotation, whose next attempt may find nothing left to do.
            error = PartlyAppliedError()
            self.last_failure = ReloadFailure(
                time.time(),
                tuple(error.faults),
                # Only `use_files` passes no followers.
                is_of_files=not followers,
                earlier=None if followers else self.last_failure,
            )
            raise error

    def _save_revoked(self) -> None:
        """Keep new revocations for the next start; after a failure, the next reload tries again."""
        folder = self.settings.node.data_dir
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

    async def _read_dates(self) -> None:
        self.dates = await in_own_thread(
            CertificateDates, self.settings, self._site_lifetimes, self.dates
        )
        self.dates.warn(utc_now())

    def _refuse_if_leaving(self) -> None:
        if self._serving.plane.draining:
            raise ConfigError(["the node is leaving and cannot change its configuration"])
        if self._serving.handover.is_paused:
            raise ConfigError(["another process is about to take over; reload after the upgrade"])

    def _read(
        self, load: Callable[[], Settings]
    ) -> tuple[Settings, ClusterOptions | None, NodeSecrets, tuple[Difference, ...]]:
        """Read the file and compare it with the settings in force.

        This runs in a thread, as it takes a while with thousands of backends.
        """
        settings = kept_if_needed(load())
        cluster = settings.cluster
        options = None if cluster is None else ClusterOptions.of(cluster)
        try:
            credentials = NodeSecrets.read(settings, self.credentials.revoked)
        except ValueError as error:  # The file has changed since `load`.
            raise ConfigError([str(error)]) from None
        # A revoked credential that the node started with must not hold up other changes.
        loaded = {(each.label, each.digest) for each in self.credentials.files}
        if returned := [it for it in credentials.refused if (it.label, it.digest) not in loaded]:
            raise ConfigError([why_refused(each) for each in returned])
        return settings, options, credentials, self.changes_to(settings)

    def changes_to(self, settings: Settings) -> tuple[Difference, ...]:
        """Compare `settings` with those in force."""
        before = self.settings
        keys = self._mesh.keys
        cluster = settings.cluster
        if cluster and before.cluster and keys and cluster.secrets == keys.keyring.secrets:
            # The file lists the secrets that the keyring already has, so they are no change.
            followed = before.cluster.model_copy(update={"secrets": cluster.secrets})
            before = before.model_copy(update={"cluster": followed})
        return differences(before, settings)


def _for_full_reload(settings: Settings) -> Settings:
    """Copy the listeners, or the data plane would assume that only sites have changed."""
    listeners = tuple(each.model_copy() for each in settings.listeners)
    return settings.model_copy(update={"listeners": listeners})


async def _at_once() -> bool:
    return True


def _remedy(refused: Difference, *, is_common: bool) -> str:
    if is_common and refused.is_own:
        return "a setting that differs between nodes belongs in each node's `own_file`"
    if refused.restart_steps:
        return refused.restart_steps
    if is_common:
        return "use `meshlb push --upgrade`, or --for-upgrade to upgrade the nodes later"
    return "this needs `meshlb upgrade`, or a restart"
