"""The mirror: a node's cache of Kubernetes objects, like the informers of client-go.

A collection is one kind of object, in one namespace or in all; a list and a watch keep it current.
A node must keep serving while the API server is down. So a failed request changes nothing, a list
replaces a collection only once it is complete, and a copy is saved on disk so that a node can start
from it.

A collection is in one of these states (`CollectionState`):

    state      its objects are                          next state
    LISTING    none, the saved copy, or the last known  WATCHING once a list is complete
    WATCHING   current                                  LISTING if the server asks for a new list
    FAILING    the last known; `fault` says why         WATCHING once the failed request succeeds
    ABSENT     none: an optional kind gets 403 or 404   WATCHING once a list is complete

A kind gets 404 if its CRD is not installed, for example. A collection that has objects becomes
ABSENT only after it has got 404 for `NOT_FOUND_S_MIN`.

A collection begins in LISTING. A failed request leads from any state to FAILING or ABSENT, unless
the failure is expected; `Mirror._handle_failure` has the rules.

`Mirror.follow` adds collections, and `run` has a task in `_list_and_watch` for each. Every change
passes through `_set_object`, which calls the `listeners`.
"""

import math
import random
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import field
from enum import Enum, auto
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Final

import structlog
import trio

from meshlb.errors import StoreError
from meshlb.files.disk_threads import in_own_thread
from meshlb.hooks import Notification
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
"""How many error messages `summarize_faults` spells out; it only counts the others."""

FRESH_LIST_WAIT_S_MAX: Final = 3.0
"""How long a node that has a saved copy waits for a fresh list."""

SAVE_EVERY_S: Final = 1.0
"""The shortest time between two saves."""

SAVE_RETRY_S: Final = 10.0
"""The pause after a failed save; it is longer, because each attempt may encode all objects."""

POLL_EVERY_S: Final = 10.0
"""The polling interval for GatewayClasses while their CRD is missing or forbidden.

It also applies to BackendTLSPolicies once there is a Gateway. Other optional kinds are polled every
`WATCH_S` (the shortest duration of a watch), but rapidly for this long after any kind has appeared.
"""

NOT_FOUND_S_MIN: Final = 30.0
"""How long a kind must get 404 before its objects are dropped: an API server that is starting may
not know the kind yet.
"""

WatchScope = tuple[Kind, str]
"""A kind of object in a namespace; the empty namespace stands for all."""

Listener = Callable[[Kind, Name, Object | None, Object | None], None]
"""A callback for a changed object: (kind, name, old version or None, new version or None)."""

_SUBSYSTEM: Final = "Kubernetes watches"
_DENIALS: Final = (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND)

log = structlog.get_logger()


def summarize_faults(faults: Iterable[str]) -> str:
    """Join the distinct error messages in `faults` into one line; empty if there are none."""
    distinct = [fault for fault in dict.fromkeys(faults) if fault]
    shown = distinct[:FAULTS_SHOWN_MAX]
    if len(distinct) > len(shown):
        shown.append(f"and {len(distinct) - len(shown)} more")
    return "; ".join(shown)


class CollectionState(Enum):
    """The state of a collection; the module's docstring has the table."""

    LISTING = auto()
    WATCHING = auto()
    FAILING = auto()
    ABSENT = auto()


@dataclass(slots=True, eq=False)
class MirroredCollection:
    """The objects of one kind, in one namespace or in all."""

    kind: Kind
    namespace: str

    # Its content
    objects: dict[Name, Object] = field(default_factory=dict)
    synced_at: float | None = None
    """When the objects were last known to be current, in seconds of the wall clock.

    It is None while they are unknown: no list has succeeded, no copy was loaded, and no 404 has
    shown that there are none.
    """
    saved: SavedCopy | None = None
    """Its copy on the disk; None if the node has no folder for it."""

    # For the state WATCHING
    resource_version: str = ""
    """The `resourceVersion` at which the next watch begins; empty if a list has to come first."""
    group: str = ""
    """The URL path of the API group and version that has answered the latest list."""
    watch_cancel: trio.CancelScope = field(default_factory=trio.CancelScope)
    """The watch's cancel scope. If an object cannot be parsed, a deadline forces a new list."""
    relist_delay_s: float = RETRY_S_MIN
    """The time until that deadline; it doubles while the object still cannot be parsed."""

    # For the state FAILING
    fault: str = ""
    """Why the latest request has failed; empty if it has not."""
    is_watch_failing: bool = False
    """Whether `fault` comes from a watch, in which case a successful list does not clear it."""

    # For the state ABSENT
    absence_error: ApiError | None = None
    """The 403 or 404 after which an optional kind is treated as having no objects."""
    not_found_since: float | None = None
    """Since when the kind has got 404 from an API server that is otherwise working."""

    # For other tasks
    list_attempted: trio.Event = field(default_factory=trio.Event)
    """Set once a list has succeeded or failed."""
    ready: trio.Event = field(default_factory=trio.Event)
    """Set once there are objects, from a list or a saved copy, or the node does without them."""
    task_cancel: trio.CancelScope = field(default_factory=trio.CancelScope)
    """The cancel scope of the task that lists and watches; `Mirror.forget` cancels it."""

    def __str__(self) -> str:
        return self.kind.plural + (f" in {self.namespace}" if self.namespace else "")

    @property
    def state(self) -> CollectionState:
        """The state that follows from the latest requests."""
        if self.fault:
            return CollectionState.FAILING
        if self.resource_version:
            return CollectionState.WATCHING
        if self.absence_error is not None:
            return CollectionState.ABSENT
        return CollectionState.LISTING

    @property
    def file_name(self) -> str:
        """The file name of the collection's copy on disk."""
        # The controller's own ConfigMap has the same plural, and must have another file.
        stem = "ca-configmaps" if self.kind is CA_CONFIG_MAPS else self.kind.plural
        if self.namespace:
            return f"{stem}_{self.namespace}.json"
        return f"{stem}.json"

    def trim(self, manifest: Object) -> Object | None:
        """Return an object from the API server, trimmed to the fields that meshlb reads.

        If trimming a Service, EndpointSlice or Secret fails because of a bug, this returns its last
        version (None if it is new), which stays until the next list. Doing without an object of
        another kind could remove an access rule from a route, so there the exception ends the
        watch.
        """
        if self.kind not in (SERVICES, SLICES, SECRETS):
            return self.kind.trim(manifest)
        with Contained(_SUBSYSTEM):
            return self.kind.trim(manifest)
        # `Contained` has suppressed an exception. End the watch soon, to list the objects again.
        relist_at = trio.current_time() + self.relist_delay_s
        self.watch_cancel.deadline = min(self.watch_cancel.deadline, relist_at)
        return self.objects.get(Name.of(manifest))


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A collection at one moment, for the thread that saves it.

    Attributes:
        saved: the files to write.
        synced_at: when the objects were last known to be current, by the wall clock.
        only_names: the names of the objects to save; None for all.
        as_single_file: whether to put all objects in one file, without a separate file of changes.
    """

    saved: SavedCopy
    objects: Mapping[Name, Object]
    synced_at: float
    only_names: Collection[Name] | None
    as_single_file: bool

    def save(self) -> None:
        """Write the objects; see `SavedCopy.save`."""
        objects = self.objects
        if self.only_names is not None:
            objects = {name: obj for name, obj in objects.items() if name in self.only_names}
        self.saved.save(objects, self.synced_at, as_single_file=self.as_single_file)


class Mirror:
    """Caches the collections of objects that a node watches, and reports their changes.

    Attributes:
        listeners: callbacks for each object that is added, changed or removed; they run just before
            the cache changes. If one fails, all are called again after the next list.
        on_unlisted: called when the result of `unlisted_namespaces` may have changed.
        permanent: the collections that are watched for as long as the node runs.
        retained: the objects whose last version stays when they are deleted, also on the disk.
        deleted: those of the `retained` objects that no longer exist in Kubernetes.
    """

    def __init__(self, api: Api, folder: Path | None) -> None:
        """Watch nothing yet; copies of the collections are saved in `folder`, unless it is None."""
        self.api = api
        self._folder = folder
        self.listeners: list[Listener] = []
        self.on_unlisted: Notification[()] = Notification()
        self.permanent: set[WatchScope] = set()
        self.retained: set[tuple[Kind, Name]] = set()
        self.deleted: set[tuple[Kind, Name]] = set()
        self._collections: dict[WatchScope, MirroredCollection] = {}
        self._used_secrets: Collection[Name] | None = None
        """The Secrets that may be saved on disk; None until `use_secrets` is called."""
        self._unsaved: set[MirroredCollection] = set()
        self._has_unsaved = trio.Event()
        self._has_save_failed = False
        """Whether the latest save has failed; only the first failure in a row is logged."""
        self._nursery: trio.Nursery | None = None
        """Runs the task of each collection; None unless `run` is running."""
        self._kind_appeared = trio.Event()
        """Set and replaced when an absent kind appears, so that the others are listed again."""
        self._kind_appeared_at = -math.inf
        self._has_tls_policies = trio.Event()
        """Set once a BackendTLSPolicy has been seen; only then are ConfigMaps with CAs listed."""

    @property
    def fault(self) -> str:
        """Why some objects may be outdated; empty if all are current."""
        return summarize_faults(collection.fault for collection in self._collections.values())

    @property
    def missing_rights(self) -> str:
        """An error about the optional kinds that RBAC forbids; empty while there is no Gateway."""
        if not any(self.all(GATEWAYS)):
            return ""
        return summarize_faults(
            f"cannot list {collection}: {collection.absence_error}"
            for collection in self._collections.values()
            if collection.absence_error is not None
            and collection.absence_error.status == HTTPStatus.FORBIDDEN
        )

    def is_current(self, kind: Kind, namespace: str) -> bool:
        """Return whether a collection is being watched, so that a missing object does not exist."""
        collection = self.collection_for(kind, namespace)
        return collection is not None and collection.state is CollectionState.WATCHING

    def unlisted_namespaces(self, kind: Kind) -> set[str]:
        """Return the namespaces in which `kind` has not been listed yet; "" stands for all."""
        collections = (
            collection for collection in self._collections.values() if collection.kind is kind
        )
        return {collection.namespace for collection in collections if collection.synced_at is None}

    def path_of(self, kind: Kind, name: Name) -> str:
        """Return the URL path of an object, in the version of the API that the server has."""
        collection = self.collection_for(kind, name.namespace)
        return f"{kind.path(name.namespace, collection.group if collection else '')}/{name.name}"

    def collection_for(self, kind: Kind, namespace: str) -> MirroredCollection | None:
        """Return the collection that covers `kind` in `namespace`; None if it is not watched."""
        return self._collections.get((kind, "")) or self._collections.get((kind, namespace))

    def get(self, kind: Kind, name: Name) -> Object | None:
        """Return an object, or None."""
        collection = self.collection_for(kind, name.namespace)
        return None if collection is None else collection.objects.get(name)

    def all(self, kind: Kind) -> Iterator[tuple[Name, Object]]:
        """Yield all objects of a kind."""
        for collection in self._collections.values():
            if collection.kind is kind:
                yield from collection.objects.items()

    def follow(self, scopes: Iterable[WatchScope]) -> list[MirroredCollection]:
        """Watch these collections too, and return them without duplicates.

        A new collection begins with the objects of its saved copy, if it has one.
        """
        collections = {}
        for kind, namespace in scopes:
            collection = self.collection_for(kind, namespace)
            if collection is None:
                collection = MirroredCollection(kind, namespace)
                self._collections[kind, namespace] = collection
                with Contained(_SUBSYSTEM):
                    self._load(collection)
                if self._nursery is not None:
                    self._nursery.start_soon(
                        keep_running, _SUBSYSTEM, self._keep_current, collection
                    )
            collections[id(collection)] = collection
        return list(collections.values())

    def forget(self, scopes: Iterable[WatchScope]) -> None:
        """Stop watching these collections and drop their objects, unless they are `permanent`."""
        for scope in set(scopes) - self.permanent:
            if (collection := self._collections.pop(scope, None)) is not None:
                collection.task_cancel.cancel()
                self._replace_objects(collection, {})
                self._unsaved.discard(collection)

    async def wait_for(self, scopes: Iterable[WatchScope]) -> None:
        """Watch these collections, and wait for their lists, or else for their saved copies."""
        collections = self.follow(scopes)
        with trio.move_on_after(FRESH_LIST_WAIT_S_MAX):
            for collection in collections:
                await collection.list_attempted.wait()
        for collection in collections:
            await collection.ready.wait()

    def use_secrets(self, names: Collection[Name]) -> None:
        """Set which Secrets are in use; only these are saved on disk."""
        if names != self._used_secrets:
            self._used_secrets = names
            for collection in self._collections.values():
                if collection.kind is SECRETS:
                    self._mark_unsaved(collection)

    async def run(self) -> None:
        """Keep all collections current until cancelled; it may be run again afterwards."""
        try:
            async with trio.open_nursery() as self._nursery:
                for collection in self._collections.values():
                    self._nursery.start_soon(
                        keep_running, _SUBSYSTEM, self._keep_current, collection
                    )
                await keep_running("saved Kubernetes objects", self._keep_saving)
        finally:
            self._nursery = None
            for collection in self._collections.values():
                self._schedule_compaction(collection)
            # Save in a thread: after an upgrade, this process still serves its remaining clients.
            with trio.CancelScope(shield=True), Contained("saved Kubernetes objects"):
                await in_own_thread(self._save, self._take_unsaved())
            with trio.CancelScope(deadline=trio.current_time() + RETRY_S_MIN, shield=True):
                await self.api.aclose()

    # Listing and watching

    async def _keep_current(self, collection: MirroredCollection) -> None:
        """Run `_list_and_watch`; if a bug ends it, mark the collection as failing, and re-raise."""
        try:
            await self._list_and_watch(collection)
        except Exception:
            self._set_fault(
                collection, f"a bug in meshlb has interrupted the watch of {collection}"
            )
            raise

    async def _list_and_watch(self, collection: MirroredCollection) -> None:
        """List and then watch a collection, and start again after a failure, with a backoff."""
        if self._collections.get((collection.kind, collection.namespace)) is not collection:
            return  # It was forgotten before this task began.
        backoff_s = RETRY_S_MIN
        collection.resource_version = ""
        with trio.CancelScope() as collection.task_cancel:
            if collection.kind is CA_CONFIG_MAPS:
                await self._wait_for_tls_policies(collection)
            while True:
                began_at = trio.current_time()
                retry_after_s = 0.0
                backoff_s_max = RETRY_S_MAX
                try:
                    # A cancel scope can be entered only once, so a new one takes over the deadline.
                    relist_at = collection.watch_cancel.deadline
                    collection.watch_cancel = trio.CancelScope(deadline=relist_at)
                    if not collection.resource_version:
                        collection.watch_cancel.deadline = math.inf
                        await self._list(collection)
                        # If the watch fails after this list, the next attempt has to list again,
                        # which is expensive.
                        backoff_s_max = RELIST_S_MAX
                    with collection.watch_cancel:
                        await self._watch(collection)
                    if collection.watch_cancel.cancelled_caught:
                        # An object could not be parsed, and only a new list delivers it again.
                        collection.resource_version = ""
                        collection.relist_delay_s = min(2 * collection.relist_delay_s, RELIST_S_MAX)
                        continue
                except ApiError as error:
                    keeps_failing = backoff_s >= RETRY_S_MAX
                    retry_after_s = self._handle_failure(
                        collection, error, keeps_failing=keeps_failing
                    )
                    if collection.absence_error is error:
                        # This error has made the collection ABSENT.
                        await self._pause_while_absent(collection.kind, retry_after_s)
                        continue
                if trio.current_time() > began_at + 2 * RETRY_S_MAX:
                    backoff_s = RETRY_S_MIN  # The attempt lasted long, so this is not a tight loop.
                jittered_s = min(backoff_s, backoff_s_max) * random.uniform(0.5, 1)
                await trio.sleep(max(retry_after_s, jittered_s))
                backoff_s = min(2 * backoff_s, backoff_s_max)

    async def _wait_for_tls_policies(self, config_maps: MirroredCollection) -> None:
        """Delay listing ConfigMaps until a BackendTLSPolicy exists: there are many large ones."""
        if policies := self.collection_for(BACKEND_TLS_POLICIES, config_maps.namespace):
            await policies.ready.wait()
            await policies.list_attempted.wait()
        if not self._has_tls_policies.is_set():
            # Without a policy no ConfigMap is needed, so nothing has to wait for this collection.
            self._replace_objects(config_maps, {})
            config_maps.ready.set()
            config_maps.list_attempted.set()
        await self._has_tls_policies.wait()

    async def _pause_while_absent(self, kind: Kind, retry_after_s: float) -> None:
        """Wait until an absent kind should be listed again; see `POLL_EVERY_S`."""
        await trio.sleep(max(retry_after_s, 2 * RETRY_S_MIN))
        # For a while after another kind has appeared, poll without any further pause.
        if trio.current_time() > self._kind_appeared_at + POLL_EVERY_S:
            is_needed = kind is BACKEND_TLS_POLICIES and any(self.all(GATEWAYS))
            pause_s = POLL_EVERY_S if kind is GATEWAY_CLASSES or is_needed else WATCH_S
            with trio.move_on_after(pause_s):
                await self._kind_appeared.wait()

    async def _list(self, collection: MirroredCollection) -> None:
        """List a collection, and swap in all objects at once, so that no route sees half a list."""
        kind = collection.kind
        requested_at = time.time()

        def trim_and_compare(manifest: Object) -> tuple[Name, Object | None]:
            # Compare while the list streams in: an unchanged object keeps its identity, so that the
            # final replacement is quick.
            name = Name.of(manifest)
            new = collection.trim(manifest)
            old = collection.objects.get(name)
            if old == new:
                return name, old
            return name, new

        # A cluster with older CRDs answers 404 for the latest API version; try the older ones.
        groups = (kind.group, *kind.older_groups)
        for group in groups:
            try:
                path = kind.path(collection.namespace, group)
                listed, version = await self.api.list(path, kind.query, trim_and_compare)
                break
            except ApiError as error:
                if error.status != HTTPStatus.NOT_FOUND or group == groups[-1]:
                    raise
        collection.group = group
        collection.resource_version = version
        collection.not_found_since = None
        if collection.absence_error is not None:
            self._end_absence(collection)
        if collection.watch_cancel.deadline == math.inf:  # All objects could be parsed.
            collection.relist_delay_s = RETRY_S_MIN
        objects = {name: obj for name, obj in listed if obj is not None}
        self._apply_list(collection, objects, requested_at)

    def _end_absence(self, collection: MirroredCollection) -> None:
        """Record that an absent kind has appeared, and have the other absent kinds listed again.

        CRDs and RBAC rules tend to be installed together.
        """
        collection.absence_error = None
        self._kind_appeared.set()
        self._kind_appeared = trio.Event()
        self._kind_appeared_at = trio.current_time()
        if collection.kind is GATEWAY_CLASSES:
            # The Gateway API has just become available, so other absent kinds may have objects by
            # now.
            for other in self._collections.values():
                if other.absence_error is not None:
                    self._set_synced_at(other, None)

    def _apply_list(
        self, collection: MirroredCollection, listed: Mapping[Name, Object], requested_at: float
    ) -> None:
        """Replace a collection's objects by the result of a complete list request."""
        self._replace_objects(collection, listed)
        self._set_synced_at(collection, requested_at)
        collection.ready.set()
        self._mark_unsaved(collection)
        if not collection.is_watch_failing:
            self._set_fault(collection, "")

    def _set_synced_at(self, collection: MirroredCollection, synced_at: float | None) -> None:
        was_unlisted = collection.synced_at is None
        is_unlisted = synced_at is None
        collection.synced_at = synced_at
        if is_unlisted != was_unlisted:
            self._mark_unsaved(collection)
            self.on_unlisted.notify()

    async def _watch(self, collection: MirroredCollection) -> None:
        """Run one watch request after another, until one fails.

        This returns, so that the caller backs off, if a watch ends at once and without an event, as
        it does at a server that is shutting down.
        """
        kind = collection.kind
        on_event = partial(self._on_event, collection)
        path = kind.path(collection.namespace, collection.group)
        on_accepted = partial(self._set_fault, collection, "")
        while True:
            next_watch_at = trio.current_time() + RETRY_S_MIN
            version = collection.resource_version
            await self.api.watch(path, kind.query, version, on_event, on_accepted)
            if collection.resource_version == version and trio.current_time() < next_watch_at:
                return
            await trio.sleep_until(next_watch_at)

    def _handle_failure(
        self, collection: MirroredCollection, error: ApiError, *, keeps_failing: bool
    ) -> float:
        """Update a collection's state after a failed list or watch.

        Return the least number of seconds to wait before the next request. `keeps_failing` says
        that the backoff has reached `RETRY_S_MAX`.
        """
        was_watch = bool(collection.resource_version)
        if error.status != HTTPStatus.TOO_MANY_REQUESTS:
            # List again: a server restored from a backup would accept the old version and never
            # send an event. An overloaded server is spared the list.
            collection.resource_version = ""
        if error.status == HTTPStatus.GONE and was_watch:  # 410 only asks for a new list.
            return error.retry_after_s

        if collection.kind.is_optional and not was_watch and self._is_absent(collection, error):
            collection.absence_error = error
            if error.status == HTTPStatus.NOT_FOUND and collection.kind is BACKEND_TLS_POLICIES:
                # Without the CRD no policy can exist, so the objects are known: there are none.
                self._set_synced_at(collection, time.time())
            self._replace_objects(collection, {})
            collection.ready.set()
            self._set_fault(collection, "")
            return error.retry_after_s
        if error.status in _DENIALS and self._is_denial_expected(collection):
            collection.ready.set()
            self._set_fault(collection, "")
            return WATCH_S if keeps_failing else 0.0
        if error.status in _DENIALS and keeps_failing and self._can_start_without(collection):
            collection.ready.set()
        if error.status:
            verb = "watch" if was_watch else "list"
            self._set_fault(collection, f"cannot {verb} {collection}: {error}")
        else:  # There was no usable response, so the fault is not about this collection.
            self._set_fault(collection, str(error))
        collection.is_watch_failing = was_watch and error.status != 0
        return error.retry_after_s

    def _is_absent(self, collection: MirroredCollection, error: ApiError) -> bool:
        """Return whether a failed list means that the node does without an optional kind.

        That is so at once after a 403 or 404 if the collection has no objects, and otherwise only
        after 404s for `NOT_FOUND_S_MIN`. This also keeps `not_found_since` up to date.
        """
        now = trio.current_time()
        is_crd_missing = error.status == HTTPStatus.NOT_FOUND and self._is_any_current()
        if not is_crd_missing:
            collection.not_found_since = None
        elif collection.not_found_since is None:
            collection.not_found_since = now
        elif now >= collection.not_found_since + NOT_FOUND_S_MIN:
            return True
        return error.status in _DENIALS and not collection.objects

    def _is_any_current(self) -> bool:
        """Return whether any watch works, which shows that the API server is up."""
        return any(self.is_current(*scope) for scope in self._collections)

    def _is_denial_expected(self, collection: MirroredCollection) -> bool:
        """Return whether a 403 or 404 for this collection is normal, and not a fault.

        IngressClasses are cluster-scoped, so a role for only some namespaces cannot read them.
        """
        has_no_ingress_classes = collection.kind is INGRESS_CLASSES and not collection.objects
        return has_no_ingress_classes and (INGRESSES, "") not in self._collections

    def _can_start_without(self, collection: MirroredCollection) -> bool:
        """Return whether the node may become ready, although it may not read this collection.

        It may if the collection is `permanent`, and either has the IngressClasses, or has a kind
        whose objects are known in some namespace. A node that is refused a kind in all namespaces
        stays unready, or it would replace a working node.
        """
        kind = collection.kind
        return (kind, collection.namespace) in self.permanent and (
            kind is INGRESS_CLASSES
            or any(other.kind is kind and other.synced_at for other in self._collections.values())
        )

    def _on_event(self, collection: MirroredCollection, event_type: str, manifest: Object) -> None:
        collection.resource_version = manifest["metadata"]["resourceVersion"]
        collection.synced_at = time.time()
        # A bookmark only advances the `resourceVersion`.
        if event_type != "BOOKMARK":
            new = None if event_type == "DELETED" else collection.trim(manifest)
            self._set_object(collection, Name.of(manifest), new)

    def _replace_objects(
        self, collection: MirroredCollection, objects: Mapping[Name, Object]
    ) -> None:
        for name in collection.objects.keys() | objects.keys():
            self._set_object(collection, name, objects.get(name))

    def _set_object(self, collection: MirroredCollection, name: Name, new: Object | None) -> None:
        """Store an object, or remove it if `new` is None; call the `listeners` if it changed."""
        old = collection.objects.get(name)
        if old is not None and (key := (collection.kind, name)) in self.retained:
            is_deleted = new is None
            was_deleted = key in self.deleted
            if is_deleted != was_deleted:
                self.deleted ^= {key}  # Add or remove it.
                # The content stays the same, but listeners may depend on `deleted` too.
                for listener in self.listeners:
                    listener(collection.kind, name, old, old)
            if is_deleted:
                return  # The last version of a retained object stays.
        if new is old or new == old:
            return
        for listener in self.listeners:
            listener(collection.kind, name, old, new)
        if new is None:
            del collection.objects[name]
        else:
            collection.objects[name] = new
        if collection.kind is BACKEND_TLS_POLICIES:
            self._has_tls_policies.set()
        # Secrets that are not in use are not saved, so their changes need no save.
        if collection.kind is not SECRETS or name in (self._used_secrets or ()):
            self._mark_unsaved(collection)

    def _set_fault(self, collection: MirroredCollection, fault: str) -> None:
        """Set or clear a fault; log only the first collection to fail, and the last to recover."""
        previous_fault = self.fault
        collection.fault = fault
        collection.is_watch_failing = False
        collection.list_attempted.set()
        if fault:
            # Merge the saved copy into one file, as no changes will follow for now.
            self._schedule_compaction(collection)
        if self.fault and not previous_fault:
            log.warning("cannot watch Kubernetes; keeping the known objects", reason=self.fault)
        elif previous_fault and not self.fault:
            log.info("watching Kubernetes again")

    # Saved copies

    async def _keep_saving(self) -> None:
        """Save changed collections on disk, at most once every `SAVE_EVERY_S`."""
        while True:
            await self._has_unsaved.wait()
            unsaved = self._unsaved
            try:
                failed_copies = await in_own_thread(self._save, self._take_unsaved())
            except Exception:  # A bug.
                self._queue_again(unsaved)
                raise
            self._queue_again(
                {collection for collection in unsaved if collection.saved in failed_copies}
            )
            await trio.sleep(SAVE_RETRY_S if self._has_save_failed else SAVE_EVERY_S)

    def _queue_again(self, collections: set[MirroredCollection]) -> None:
        """Have these collections saved again, unless they were forgotten meanwhile."""
        for collection in collections.intersection(self._collections.values()):
            self._mark_unsaved(collection)

    def _mark_unsaved(self, collection: MirroredCollection) -> None:
        if self._folder is not None:
            self._unsaved.add(collection)
            self._has_unsaved.set()

    def _schedule_compaction(self, collection: MirroredCollection) -> None:
        """Have a copy saved again if it has a separate file of changes; see `_take_unsaved`."""
        if collection.saved is not None and collection.saved.has_changes_file:
            self._mark_unsaved(collection)

    def _take_unsaved(self) -> list[Snapshot]:
        """Return a snapshot of each collection whose copy is outdated, and clear `_unsaved`.

        If the node stops or loses the API server, each copy is compacted into one file.
        """
        unsaved = self._unsaved
        self._unsaved = set()
        self._has_unsaved = trio.Event()
        used_secrets = self._used_secrets
        return [
            Snapshot(
                collection.saved,
                collection.objects.copy(),
                collection.synced_at,
                only_names=used_secrets if collection.kind is SECRETS else None,
                as_single_file=self._nursery is None or collection.state is CollectionState.FAILING,
            )
            for collection in unsaved
            if collection.saved is not None
            and collection.synced_at is not None
            # Secrets are not saved before it is known which of them are in use.
            and (collection.kind is not SECRETS or used_secrets is not None)
        ]

    def _save(self, snapshots: Iterable[Snapshot]) -> list[SavedCopy]:
        """Save the snapshots, set `_has_save_failed`, and return the copies that failed."""
        failed_copies = []
        reasons = []
        for snapshot in snapshots:
            try:
                snapshot.save()
            except (OSError, StoreError) as error:
                failed_copies.append(snapshot.saved)
                reasons.append(str(error))
        if reasons and not self._has_save_failed:
            log.warning(
                "cannot save the objects of Kubernetes; a restart needs the API server",
                reason=reasons[0],
            )
        self._has_save_failed = bool(reasons)
        return failed_copies

    def _load(self, collection: MirroredCollection) -> None:
        """Fill a collection from its saved copy, if there is a usable one."""
        if self._folder is None:
            return
        path = self._folder / collection.file_name
        collection.saved = SavedCopy(path, self.api.url, is_secret=collection.kind is SECRETS)
        if (loaded := collection.saved.load()) is not None:
            objects, synced_at = loaded
            with suppress(ValueError, LookupError, TypeError):  # An object is damaged.
                self._replace_objects(collection, objects)
                self._unsaved.discard(collection)  # These objects are on the disk already.
                collection.synced_at = synced_at
                collection.ready.set()
        elif (
            collection.kind.is_optional
            and any(other.synced_at for other in self._collections.values())
            and not path.exists()
        ):
            # The process that saved the other kinds did without this one, so do not wait for it.
            collection.ready.set()
