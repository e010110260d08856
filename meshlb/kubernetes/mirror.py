"""A node's copy of objects in Kubernetes, kept current by a list and a watch for each collection.

Owns the rules that keep a node serving while the API server is away: a failed request changes
nothing, a list replaces a collection only once it is complete, and the copy is saved so that a node
can start from it. Must not know what the objects mean.
"""

import json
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
from meshlb.kubernetes.api import WATCH_S, Api, ApiError, Object
from meshlb.kubernetes.kinds import INGRESS_CLASSES, SECRETS, Kind, Name
from meshlb.records import dataclass
from meshlb.store.files import write_private

FORMAT: Final = 1
"""The format of saved copies. A copy in another format is not used."""

RETRY_S_MIN: Final = 0.25
RETRY_S_MAX: Final = 4.0
"""The pause after a failed request, which doubles from the first value to the second."""

FRESH_S_MAX: Final = 3.0
"""How long a node that has a saved copy waits for a fresh list."""

SAVE_EVERY_S: Final = 1.0
"""The shortest time between two saves."""

Place = tuple[Kind, str]
"""A kind of object in a namespace; the empty namespace stands for all."""

Listener = Callable[[Kind, Name, Object | None, Object | None], None]
"""Is told of a changed object: its kind, its name, what it was and what it is."""

log = structlog.get_logger()


@dataclass(slots=True, eq=False)
class MirroredCollection:
    """The objects of one kind, in one namespace or in all.

    Attributes:
        heard_at: when the objects were last known to be current, in seconds of the wall clock; None
            if they have never been listed.
        fault: why the latest request has failed; empty if it has not.
        tried: set once a list has succeeded or failed.
        known: set once there are objects, from a list or a saved copy.
    """

    kind: Kind
    namespace: str
    objects: dict[Name, Object] = field(default_factory=dict)
    heard_at: float | None = None
    fault: str = ""
    tried: trio.Event = field(default_factory=trio.Event)
    known: trio.Event = field(default_factory=trio.Event)
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)

    @property
    def file_name(self) -> str:
        """The name of its saved copy."""
        return f"{self.kind.plural}{'_' * bool(self.namespace)}{self.namespace}.json"


class Mirror:
    """The collections that a node follows.

    Attributes:
        listeners: called for each object that is added, changed or removed.
        lasting: the collections that are followed for as long as the node runs.
    """

    def __init__(self, api: Api, folder: Path | None) -> None:
        """Follow nothing yet; copies are saved in `folder`, if there is one."""
        self.api, self._folder = api, folder
        self.listeners: list[Listener] = []
        self.lasting: set[Place] = set()
        self._collections: dict[Place, MirroredCollection] = {}
        self._used_secrets: Collection[Name] | None = None
        self._unsaved: set[MirroredCollection] = set()
        self._has_unsaved = trio.Event()
        self._nursery: trio.Nursery | None = None

    @property
    def fault(self) -> str:
        """Why some objects may be outdated; empty if all are current."""
        return next((each.fault for each in self._collections.values() if each.fault), "")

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

    def follow(self, places: Iterable[Place]) -> list[MirroredCollection]:
        """Follow these collections too, and return them."""
        found = {}
        for kind, namespace in places:
            collection = self.covering(kind, namespace)
            if collection is None:
                collection = self._collections[kind, namespace] = MirroredCollection(
                    kind, namespace
                )
                self._load(collection)
                if self._nursery is not None:
                    self._nursery.start_soon(self._keep_current, collection)
            found[id(collection)] = collection
        return list(found.values())

    def forget(self, places: Iterable[Place]) -> None:
        """Stop following these collections, unless they are `lasting`."""
        for place in set(places) - self.lasting:
            if (collection := self._collections.pop(place, None)) is not None:
                collection.scope.cancel()
                self._replace(collection, {})
                self._unsaved.discard(collection)

    async def wait_for(self, places: Iterable[Place]) -> None:
        """Follow these collections, and wait until each is listed, or a saved copy has to do."""
        collections = self.follow(places)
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
                    self._nursery.start_soon(self._keep_current, each)
                while True:
                    await self._has_unsaved.wait()
                    await trio.to_thread.run_sync(self._save, self._take_unsaved())
                    await trio.sleep(SAVE_EVERY_S)
        finally:
            self._nursery = None
            self._save(self._take_unsaved())
            with trio.CancelScope(deadline=trio.current_time() + RETRY_S_MIN, shield=True):
                await self.api.aclose()

    # Listing and watching

    async def _keep_current(self, collection: MirroredCollection) -> None:
        if self._collections.get((collection.kind, collection.namespace)) is not collection:
            return
        pause_s = RETRY_S_MIN
        with trio.CancelScope() as collection.scope:
            while True:
                began_at, asked_s = trio.current_time(), 0.0
                try:
                    await self._list_and_watch(collection)
                except ApiError as error:
                    asked_s = error.retry_after_s
                    if error.status == HTTPStatus.FORBIDDEN and collection.kind is INGRESS_CLASSES:
                        # A role for some namespaces cannot read these; no class is the default.
                        self._take_list(collection, {}, time.time())
                        asked_s = WATCH_S
                    elif error.status != HTTPStatus.GONE:  # That only asks for a new list.
                        self._set_fault(collection, str(error))
                if trio.current_time() > began_at + 2 * RETRY_S_MAX:
                    pause_s = RETRY_S_MIN
                await trio.sleep(max(asked_s, pause_s * random.uniform(0.5, 1)))
                pause_s = min(2 * pause_s, RETRY_S_MAX)

    async def _list_and_watch(self, collection: MirroredCollection) -> None:
        """List, and then watch until a request fails.

        After any failure a new list is needed: a server whose database was restored from a backup
        would accept the old version, and never send an event.
        """
        kind, listed = collection.kind, dict[Name, Object]()
        path, asked_at = kind.path(collection.namespace), time.time()
        version = await self.api.list(
            path, kind.query, lambda whole: listed.update({Name.of(whole): kind.reduce(whole)})
        )
        self._take_list(collection, listed, asked_at)
        while True:
            earliest = trio.current_time() + RETRY_S_MIN
            version = await self.api.watch(
                path, kind.query, version, partial(self._hear, collection)
            )
            await trio.sleep_until(earliest)  # A server that is shutting down ends watches at once.

    def _take_list(
        self, collection: MirroredCollection, listed: Mapping[Name, Object], asked_at: float
    ) -> None:
        self._replace(collection, listed)
        collection.heard_at = asked_at
        collection.known.set()
        self._note_unsaved(collection)
        self._set_fault(collection, "")

    def _hear(self, collection: MirroredCollection, event: str, whole: Object) -> None:
        collection.heard_at = time.time()
        if event != "BOOKMARK":
            now = None if event == "DELETED" else collection.kind.reduce(whole)
            self._set(collection, Name.of(whole), now)

    def _replace(self, collection: MirroredCollection, objects: Mapping[Name, Object]) -> None:
        for name in collection.objects.keys() | objects.keys():
            self._set(collection, name, objects.get(name))

    def _set(self, collection: MirroredCollection, name: Name, now: Object | None) -> None:
        before = collection.objects.get(name)
        if now == before:
            return
        if now is None:
            del collection.objects[name]
        else:
            collection.objects[name] = now
        self._note_unsaved(collection)
        for listener in self.listeners:
            listener(collection.kind, name, before, now)

    def _set_fault(self, collection: MirroredCollection, fault: str) -> None:
        """Log only the first collection that fails, and the last one that recovers."""
        before, collection.fault = self.fault, fault
        collection.tried.set()
        if self.fault and not before:
            log.warning("cannot watch Kubernetes; keeping the known objects", reason=self.fault)
        elif before and not self.fault:
            log.info("watching Kubernetes again")

    # Saved copies

    def _note_unsaved(self, collection: MirroredCollection) -> None:
        if self._folder is not None:
            self._unsaved.add(collection)
            self._has_unsaved.set()

    def _take_unsaved(self) -> dict[str, Object]:
        """Return the content of each file that is outdated, by its name."""
        unsaved, self._unsaved, self._has_unsaved = self._unsaved, set(), trio.Event()
        used = self._used_secrets
        return {
            each.file_name: {
                "format": FORMAT,
                "api": self.api.url,
                "heard_at": each.heard_at,
                "objects": [
                    (*name, kept)
                    for name, kept in each.objects.items()
                    if each.kind is not SECRETS or name in (used or ())
                ],
            }
            for each in unsaved
            if each.heard_at is not None and (each.kind is not SECRETS or used is not None)
        }

    def _save(self, files: Mapping[str, Object]) -> None:
        for name, content in files.items():
            assert self._folder is not None
            try:
                self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
                write_private(self._folder / name, json.dumps(content).encode())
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
        with suppress(OSError, ValueError, LookupError, TypeError):
            saved = json.loads((self._folder / collection.file_name).read_bytes())
            if (saved["format"], saved["api"]) == (FORMAT, self.api.url):
                heard_at = float(saved["heard_at"])
                objects = {
                    Name(namespace, name): kept for namespace, name, kept in saved["objects"]
                }
                self._replace(collection, objects)
                self._unsaved.discard(collection)
                collection.heard_at = heard_at
                collection.known.set()
