"""A node's copy of objects in Kubernetes, kept current by a list and a watch for each collection.

A collection is one kind of object, in one namespace or in all. A node must keep serving while the
API server is down. So a failed request changes nothing, a list replaces a collection only once it
is complete, and the copy is saved on disk so that a node can start from it.
"""

import math
import random
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import field
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Final

import structlog
import trio

from meshlb.errors import StoreError
from meshlb.files.disk_threads import in_own_thread
from meshlb.kubernetes.api import WATCH_S, Api, ApiError, Object
from meshlb.kubernetes.kinds import (
    BACKEND_TLS_POLICIES,
    CA_CONFIG_MAPS,
    GATEWAY_CLASSES,
    GATEWAYS,
    INGRESS_CLASSES,
    INGRESSES,
    SECRETS,
    SERVICES,
    SLICES,
    Kind,
    Name,
)
from meshlb.kubernetes.saved_copy import SavedCopy
from meshlb.net.containment import Contained, keep_running
from meshlb.records import dataclass

RETRY_S_MIN: Final = 0.25
RETRY_S_MAX: Final = 4.0
"""The pause after a failed request, which doubles from the first value to the second."""

RELIST_S_MAX: Final = 30.0
"""The longest pause if lists succeed and watches fail, as in client-go: lists are expensive."""

FAULTS_SHOWN_MAX: Final = 3
"""How many refusals a fault spells out; it counts the others."""

FRESH_S_MAX: Final = 3.0
"""How long a node that has a saved copy waits for a fresh list."""

SAVE_EVERY_S: Final = 1.0
"""The shortest time between two saves."""

LOOK_EVERY_S: Final = 10.0
"""The polling interval for GatewayClasses while their CRD is missing or forbidden.

It also applies to BackendTLSPolicies once there is a Gateway. Other optional kinds are polled every
`WATCH_S`, but rapidly for this long after any kind has appeared.
"""

UNDEFINED_S_MIN: Final = 30.0
"""How long a kind must be undefined before its objects are dropped: an API server that is starting
may not know it yet."""

WatchScope = tuple[Kind, str]
"""A kind of object in a namespace; the empty namespace stands for all."""

Listener = Callable[[Kind, Name, Object | None, Object | None], None]
"""A callback for a changed object: (kind, name, old version, new version)."""

_PART: Final = "Kubernetes watches"
_DENIALS: Final = (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND)

log = structlog.get_logger()


def summarize(faults: Iterable[str]) -> str:
    """Return the different faults in one line; empty if there are none."""
    different = [each for each in dict.fromkeys(faults) if each]
    hidden = len(different) - FAULTS_SHOWN_MAX
    return "; ".join([*different[:FAULTS_SHOWN_MAX], *[f"and {hidden} more"] * (hidden > 0)])


@dataclass(slots=True, eq=False)
class MirroredCollection:
    """The objects of one kind, in one namespace or in all.

    Attributes:
        heard_at: when the objects were last known to be current, in seconds of the wall clock; None
            if they have never been listed, nor found to be undefined.
        fault: why the latest request has failed; empty if it has not.
        version: where the next watch begins; empty if a list has to come first.
        is_watch_failing: the fault is that of a watch, so a list does not end it.
        tried: set once a list has succeeded or failed.
        known: set once there are objects, from a list or a saved copy, or the node does without.
        saved: its copy on the disk; None if the node has no folder for it.
        group: the version of the API that has answered the latest list.
        absence: the 403 or 404 after which an optional kind is treated as having no objects.
        undefined_at: since when an API server that is otherwise working has not known the kind.
        watching: ends the watch, so that a list brings an object that could not be read.
        reread_s: the pause before that list.
    """

    kind: Kind
    namespace: str
    objects: dict[Name, Object] = field(default_factory=dict)
    heard_at: float | None = None
    fault: str = ""
    version: str = ""
    is_watch_failing: bool = False
    tried: trio.Event = field(default_factory=trio.Event)
    known: trio.Event = field(default_factory=trio.Event)
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    saved: SavedCopy | None = None
    group: str = ""
    absence: ApiError | None = None
    undefined_at: float | None = None
    watching: trio.CancelScope = field(default_factory=trio.CancelScope)
    reread_s: float = RETRY_S_MIN

    def __str__(self) -> str:
        return self.kind.plural + (f" in {self.namespace}" if self.namespace else "")

    @property
    def file_name(self) -> str:
        """The name of its saved copy."""
        stem = "ca-configmaps" if self.kind is CA_CONFIG_MAPS else self.kind.plural
        return f"{stem}{'_' * bool(self.namespace)}{self.namespace}.json"

    def reduce(self, whole: Object) -> Object | None:
        """Return the part of an object to keep; after a bug, its last version until the next list.

        Doing without an object of another kind could open a route, so there the watch fails.
        """
        if self.kind not in (SERVICES, SLICES, SECRETS):
            return self.kind.reduce(whole)
        with Contained(_PART):
            return self.kind.reduce(whole)
        self.watching.deadline = min(self.watching.deadline, trio.current_time() + self.reread_s)
        return self.objects.get(Name.of(whole))


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A collection at one moment, for the thread that saves it.

    Attributes:
        only: the names of the objects to save; None for all.
        as_whole: put all in one file, the only one that releases up to 0.2.0 read.
    """

    saved: SavedCopy
    objects: Mapping[Name, Object]
    heard_at: float
    only: Collection[Name] | None
    as_whole: bool

    def save(self) -> None:
        """Write the objects; see `SavedCopy.save`."""
        objects = self.objects
        if self.only is not None:
            objects = {name: obj for name, obj in objects.items() if name in self.only}
        self.saved.save(objects, self.heard_at, as_whole=self.as_whole)


class Mirror:
    """The collections that a node follows.

    Attributes:
        listeners: called for each object that is added, changed or removed, just before that. If
            one fails, all are called again after the next list.
        on_unlisted: called when the result of `unlisted` may have changed.
        lasting: the collections that are followed for as long as the node runs.
        retained: the objects whose last version stays when they are deleted, also on the disk.
        deleted: those of them that no longer exist.
    """

    def __init__(self, api: Api, folder: Path | None) -> None:
        """Follow nothing yet; copies are saved in `folder`, if there is one."""
        self.api, self._folder = api, folder
        self.listeners: list[Listener] = []
        self.on_unlisted: Callable[[], None] = lambda: None
        self.lasting: set[WatchScope] = set()
        self.retained: set[tuple[Kind, Name]] = set()
        self.deleted: set[tuple[Kind, Name]] = set()
        self._collections: dict[WatchScope, MirroredCollection] = {}
        self._used_secrets: Collection[Name] | None = None
        self._unsaved: set[MirroredCollection] = set()
        self._has_unsaved = trio.Event()
        self._nursery: trio.Nursery | None = None
        self._appeared, self._appeared_at = trio.Event(), -math.inf
        self._has_tls_policies = trio.Event()

    @property
    def fault(self) -> str:
        """Why some objects may be outdated; empty if all are current."""
        return summarize(each.fault for each in self._collections.values())

    @property
    def missing_rights(self) -> str:
        """The optional kinds that the node may not read, though it sees Gateways."""
        if not any(self.all(GATEWAYS)):
            return ""
        return summarize(
            f"cannot list {each}: {each.absence}"
            for each in self._collections.values()
            if each.absence is not None and each.absence.status == HTTPStatus.FORBIDDEN
        )

    def is_current(self, kind: Kind, namespace: str) -> bool:
        """Return whether a collection is being watched, so that a missing object does not exist."""
        collection = self.covering(kind, namespace)
        return collection is not None and bool(collection.version) and not collection.fault

    def unlisted(self, kind: Kind) -> set[str]:
        """Return the namespaces whose objects of a kind are unknown; "" stands for all."""
        collections = (each for each in self._collections.values() if each.kind is kind)
        return {each.namespace for each in collections if each.heard_at is None}

    def path_of(self, kind: Kind, name: Name) -> str:
        """Return the path of an object, in the version of the API that the server has."""
        collection = self.covering(kind, name.namespace)
        return f"{kind.path(name.namespace, collection.group if collection else '')}/{name.name}"

    def covering(self, kind: Kind, namespace: str) -> MirroredCollection | None:
        """Return the collection with the objects of a namespace; None if it is not followed."""
        return self._collections.get((kind, "")) or self._collections.get((kind, namespace))

    def get(self, kind: Kind, name: Name) -> Object | None:
        """Return an object, or None."""
        collection = self.covering(kind, name.namespace)
        return None if collection is None else collection.objects.get(name)

    def all(self, kind: Kind) -> Iterator[tuple[Name, Object]]:
        """Yield all objects of a kind."""
        for collection in self._collections.values():
            if collection.kind is kind:
                yield from collection.objects.items()

    def follow(self, scopes: Iterable[WatchScope]) -> list[MirroredCollection]:
        """Follow these collections too, and return them."""
        found = {}
        for kind, namespace in scopes:
            collection = self.covering(kind, namespace)
            if collection is None:
                collection = self._collections[kind, namespace] = MirroredCollection(
                    kind, namespace
                )
                with Contained(_PART):
                    self._load(collection)
                if self._nursery is not None:
                    self._nursery.start_soon(keep_running, _PART, self._keep_current, collection)
            found[id(collection)] = collection
        return list(found.values())

    def forget(self, scopes: Iterable[WatchScope]) -> None:
        """Stop following these collections, unless they are `lasting`."""
        for scope in set(scopes) - self.lasting:
            if (collection := self._collections.pop(scope, None)) is not None:
                collection.scope.cancel()
                self._replace(collection, {})
                self._unsaved.discard(collection)

    async def wait_for(self, scopes: Iterable[WatchScope]) -> None:
        """Follow these collections, and wait for their lists, or else for their saved copies."""
        collections = self.follow(scopes)
        with trio.move_on_after(FRESH_S_MAX):
            for each in collections:
                await each.tried.wait()
        for each in collections:
            await each.known.wait()

    def use_secrets(self, names: Collection[Name]) -> None:
        """Save these Secrets, and no others."""
        if names != self._used_secrets:
            self._used_secrets = names
            for each in self._collections.values():
                if each.kind is SECRETS:
                    self._note_unsaved(each)

    async def run(self) -> None:
        """Keep all collections current until cancelled; it may be run again afterwards."""
        try:
            async with trio.open_nursery() as self._nursery:
                for each in self._collections.values():
                    self._nursery.start_soon(keep_running, _PART, self._keep_current, each)
                await keep_running("saved Kubernetes objects", self._keep_saving)
        finally:
            self._nursery = None
            for each in self._collections.values():
                self._note_split_copy(each)
            # After an upgrade, some clients are still here.
            with trio.CancelScope(shield=True), Contained("saved Kubernetes objects"):
                await in_own_thread(self._save, self._take_unsaved())
            with trio.CancelScope(deadline=trio.current_time() + RETRY_S_MIN, shield=True):
                await self.api.aclose()

    # Listing and watching

    async def _keep_current(self, collection: MirroredCollection) -> None:
        try:
            await self._list_and_watch(collection)
        except Exception:
            self._set_fault(
                collection, f"a bug in meshlb has interrupted the watch of {collection}"
            )
            raise

    async def _list_and_watch(self, collection: MirroredCollection) -> None:
        if self._collections.get((collection.kind, collection.namespace)) is not collection:
            return
        pause_s, collection.version = RETRY_S_MIN, ""
        with trio.CancelScope() as collection.scope:
            if collection.kind is CA_CONFIG_MAPS:
                await self._wait_for_tls_policies(collection)
            while True:
                began_at, asked_s, pause_s_max = trio.current_time(), 0.0, RETRY_S_MAX
                try:
                    collection.watching = trio.CancelScope(deadline=collection.watching.deadline)
                    if not collection.version:
                        collection.watching.deadline = math.inf
                        await self._list(collection)
                        pause_s_max = RELIST_S_MAX
                    with collection.watching:
                        await self._watch(collection)
                    if collection.watching.cancelled_caught:
                        collection.version = ""
                        collection.reread_s = min(2 * collection.reread_s, RELIST_S_MAX)
                        continue
                except ApiError as error:
                    is_lasting = pause_s >= RETRY_S_MAX
                    asked_s = self._take_failure(collection, error, is_lasting=is_lasting)
                    if collection.absence is error:
                        await self._pause_while_absent(collection.kind, asked_s)
                        continue
                if trio.current_time() > began_at + 2 * RETRY_S_MAX:
                    pause_s = RETRY_S_MIN
                await trio.sleep(max(asked_s, min(pause_s, pause_s_max) * random.uniform(0.5, 1)))
                pause_s = min(2 * pause_s, pause_s_max)

    async def _wait_for_tls_policies(self, config_maps: MirroredCollection) -> None:
        """Delay listing ConfigMaps until a BackendTLSPolicy exists: there are many large ones."""
        if policies := self.covering(BACKEND_TLS_POLICIES, config_maps.namespace):
            await policies.known.wait()
            await policies.tried.wait()
        if not self._has_tls_policies.is_set():
            self._replace(config_maps, {})
            config_maps.known.set()
            config_maps.tried.set()
        await self._has_tls_policies.wait()

    async def _pause_while_absent(self, kind: Kind, asked_s: float) -> None:
        await trio.sleep(max(asked_s, 2 * RETRY_S_MIN))
        if trio.current_time() > self._appeared_at + LOOK_EVERY_S:
            is_needed = kind is BACKEND_TLS_POLICIES and any(self.all(GATEWAYS))
            pause_s = LOOK_EVERY_S if kind is GATEWAY_CLASSES or is_needed else WATCH_S
            with trio.move_on_after(pause_s):
                await self._appeared.wait()

    async def _list(self, collection: MirroredCollection) -> None:
        """Replace the objects in one step, so that no route is made from half a list."""
        kind, asked_at = collection.kind, time.time()

        def keep(whole: Object) -> tuple[Name, Object | None]:
            # Compare while the list streams in, so that the final replacement is quick.
            name, now = Name.of(whole), collection.reduce(whole)
            before = collection.objects.get(name)
            return name, before if before is not None and before == now else now

        groups = (kind.group, *kind.older_groups)
        for group in groups:
            try:
                path = kind.path(collection.namespace, group)
                listed, version = await self.api.list(path, kind.query, keep)
                break
            except ApiError as error:
                if error.status != HTTPStatus.NOT_FOUND or group == groups[-1]:
                    raise
        collection.group, collection.version, collection.undefined_at = group, version, None
        if collection.absence is not None:  # CRDs and RBAC rules tend to arrive together.
            collection.absence = None
            self._appeared.set()
            self._appeared, self._appeared_at = trio.Event(), trio.current_time()
            for each in self._collections.values() if kind is GATEWAY_CLASSES else ():
                if each.absence is not None:  # It may have appeared too.
                    self._set_heard_at(each, None)
        if collection.watching.deadline == math.inf:
            collection.reread_s = RETRY_S_MIN
        objects = {name: obj for name, obj in listed if obj is not None}
        self._take_list(collection, objects, asked_at)

    def _take_list(
        self, collection: MirroredCollection, listed: Mapping[Name, Object], asked_at: float
    ) -> None:
        self._replace(collection, listed)
        self._set_heard_at(collection, asked_at)
        collection.known.set()
        self._note_unsaved(collection)
        if not collection.is_watch_failing:
            self._set_fault(collection, "")

    def _set_heard_at(self, collection: MirroredCollection, heard_at: float | None) -> None:
        before, collection.heard_at = collection.heard_at, heard_at
        if (before is None) != (heard_at is None):
            self._note_unsaved(collection)
            self.on_unlisted()

    async def _watch(self, collection: MirroredCollection) -> None:
        """Watch until a request fails, or ends at once as at a server that is shutting down."""
        kind, hear = collection.kind, partial(self._hear, collection)
        path = kind.path(collection.namespace, collection.group)
        accepted = partial(self._set_fault, collection, "")
        while True:
            earliest, version = trio.current_time() + RETRY_S_MIN, collection.version
            await self.api.watch(path, kind.query, version, hear, accepted)
            if collection.version == version and trio.current_time() < earliest:
                return
            await trio.sleep_until(earliest)

    def _take_failure(
        self, collection: MirroredCollection, error: ApiError, *, is_lasting: bool
    ) -> float:
        """Record a failed request, which changes no object; return the shortest pause after it."""
        was_watch = bool(collection.version)
        if error.status != HTTPStatus.TOO_MANY_REQUESTS:
            # List again: a server restored from a backup would accept the old version and never
            # send an event. An overloaded server is spared the list.
            collection.version = ""
        if error.status == HTTPStatus.GONE and was_watch:  # That only asks for a new list.
            return error.retry_after_s
        if collection.kind.is_optional and not was_watch and self._is_absent(collection, error):
            collection.absence = error
            if error.status == HTTPStatus.NOT_FOUND and collection.kind is BACKEND_TLS_POLICIES:
                self._set_heard_at(collection, time.time())  # Without a definition there are none.
            self._replace(collection, {})
            collection.known.set()
            self._set_fault(collection, "")
            return error.retry_after_s
        if error.status in _DENIALS and self._is_optional(collection):
            collection.known.set()
            self._set_fault(collection, "")
            return WATCH_S if is_lasting else 0.0
        if error.status in _DENIALS and is_lasting and self._can_start_without(collection):
            collection.known.set()
        request = f"cannot {'watch' if was_watch else 'list'} {collection}: "
        self._set_fault(collection, f"{request if error.status else ''}{error}")
        collection.is_watch_failing = was_watch and error.status != 0
        return error.retry_after_s

    def _is_absent(self, collection: MirroredCollection, error: ApiError) -> bool:
        """Return whether a refused list means that the node does without an optional kind."""
        now = trio.current_time()
        if error.status != HTTPStatus.NOT_FOUND or not any(
            self.is_current(*scope) for scope in self._collections
        ):
            collection.undefined_at = None
        elif collection.undefined_at is None:
            collection.undefined_at = now
        elif now >= collection.undefined_at + UNDEFINED_S_MIN:
            return True
        return error.status in _DENIALS and not collection.objects

    def _is_optional(self, collection: MirroredCollection) -> bool:
        """Return whether a refusal is expected: a role for some namespaces cannot read classes."""
        is_unread = collection.kind is INGRESS_CLASSES and not collection.objects
        return is_unread and (INGRESSES, "") not in self._collections

    def _can_start_without(self, collection: MirroredCollection) -> bool:
        """Return whether other namespaces can be served, though this collection is refused.

        A node that is refused a kind in all namespaces stays unready: it would replace a good one.
        """
        kind = collection.kind
        return (kind, collection.namespace) in self.lasting and (
            kind is INGRESS_CLASSES
            or any(each.kind is kind and each.heard_at for each in self._collections.values())
        )

    def _hear(self, collection: MirroredCollection, event: str, whole: Object) -> None:
        collection.heard_at, collection.version = time.time(), whole["metadata"]["resourceVersion"]
        if event != "BOOKMARK":
            now = None if event == "DELETED" else collection.reduce(whole)
            self._set(collection, Name.of(whole), now)

    def _replace(self, collection: MirroredCollection, objects: Mapping[Name, Object]) -> None:
        for name in collection.objects.keys() | objects.keys():
            self._set(collection, name, objects.get(name))

    def _set(self, collection: MirroredCollection, name: Name, now: Object | None) -> None:
        before = collection.objects.get(name)
        if before is not None and (key := (collection.kind, name)) in self.retained:
            if (now is None) != (key in self.deleted):
                self.deleted ^= {key}
                for listener in self.listeners:
                    listener(collection.kind, name, before, before)
            if now is None:
                return
        if now is before or now == before:
            return
        for listener in self.listeners:
            listener(collection.kind, name, before, now)
        if now is None:
            del collection.objects[name]
        else:
            collection.objects[name] = now
        if collection.kind is BACKEND_TLS_POLICIES:
            self._has_tls_policies.set()
        if collection.kind is not SECRETS or name in (self._used_secrets or ()):
            self._note_unsaved(collection)

    def _set_fault(self, collection: MirroredCollection, fault: str) -> None:
        """Log only the first collection that fails, and the last one that recovers."""
        before, collection.fault, collection.is_watch_failing = self.fault, fault, False
        collection.tried.set()
        if fault:
            self._note_split_copy(collection)
        if self.fault and not before:
            log.warning("cannot watch Kubernetes; keeping the known objects", reason=self.fault)
        elif before and not self.fault:
            log.info("watching Kubernetes again")

    # Saved copies

    async def _keep_saving(self) -> None:
        while True:
            await self._has_unsaved.wait()
            unsaved = self._unsaved
            try:
                await in_own_thread(self._save, self._take_unsaved())
            except Exception:
                for each in unsaved.intersection(self._collections.values()):
                    self._note_unsaved(each)
                raise
            await trio.sleep(SAVE_EVERY_S)

    def _note_unsaved(self, collection: MirroredCollection) -> None:
        if self._folder is not None:
            self._unsaved.add(collection)
            self._has_unsaved.set()

    def _note_split_copy(self, collection: MirroredCollection) -> None:
        if collection.saved is not None and collection.saved.has_changes:
            self._note_unsaved(collection)

    def _take_unsaved(self) -> list[Snapshot]:
        """Return a snapshot of each collection whose copy is outdated.

        If the node stops or loses the API server, each copy becomes one file, to allow a downgrade.
        """
        unsaved, self._unsaved, self._has_unsaved = self._unsaved, set(), trio.Event()
        used = self._used_secrets
        return [
            Snapshot(
                each.saved,
                each.objects.copy(),
                each.heard_at,
                only=used if each.kind is SECRETS else None,
                as_whole=self._nursery is None or bool(each.fault),
            )
            for each in unsaved
            if each.saved is not None
            and each.heard_at is not None
            and (each.kind is not SECRETS or used is not None)
        ]

    def _save(self, snapshots: Iterable[Snapshot]) -> None:
        for each in snapshots:
            try:
                each.save()
            except (OSError, StoreError) as error:
                log.warning(
                    "cannot save the objects of Kubernetes; a restart needs the API server",
                    reason=str(error),
                )
                return

    def _load(self, collection: MirroredCollection) -> None:
        """Fill a collection from its saved copy, if there is a usable one."""
        if self._folder is None:
            return
        path, is_secret = self._folder / collection.file_name, collection.kind is SECRETS
        collection.saved = SavedCopy(path, self.api.url, is_secret=is_secret)
        if (found := collection.saved.load()) is not None:
            objects, heard_at = found
            with suppress(ValueError, LookupError, TypeError):  # An object is damaged.
                self._replace(collection, objects)
                self._unsaved.discard(collection)
                collection.heard_at = heard_at
                collection.known.set()
        elif (
            collection.kind.is_optional
            and any(each.heard_at for each in self._collections.values())
            and not path.exists()
        ):
            collection.known.set()  # The process that saved the other kinds did without this one.
