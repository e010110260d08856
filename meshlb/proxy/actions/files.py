"""Serves static files, optionally falling back to a pool like nginx's `try_files`: option `files`.

`content.static_files` reads the files. It poses as a pool, so exchanges need no special case.
"""

__lazy_modules__ = ["meshlb.proxy.content.static_files"]

from typing import cast

from meshlb.config.schema import RouteSettings
from meshlb.proxy.actions.action import Action
from meshlb.proxy.actions.pool import ToPool
from meshlb.proxy.actions.split import ToSplit
from meshlb.proxy.content.static_files import FileConnector, FileServer
from meshlb.proxy.plans.steps import Count, Do, Step
from meshlb.proxy.route_parts.plan_draft import PlanDraft
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.records import dataclass
from meshlb.upstream.pool import Pool


@dataclass(frozen=True, slots=True, eq=False)
class Files(Action):
    """Answers all requests from the folder that `pool` stands for."""

    pool: Pool

    fallback_reason = Count.FILE

    @classmethod
    def of(cls, settings: RouteSettings, source: RouteSource) -> Action | None:
        """Return `Files`, or `FilesFirst` if the route has a pool too; None without `files`."""
        if not settings.files or (folder := source.internal_pool_of(settings)) is None:
            return None
        fallback = ToSplit.of(settings, source) or ToPool.of(settings, source)
        return cls(folder) if fallback is None else FilesFirst(folder, fallback)

    def explain(self) -> str:
        return "serves files"


class FilesFirst(Action):
    """Serves a static file if the rewritten target exists, and otherwise forwards the request.

    `folder` is the internal pool that stands for the folder of files.
    """

    __slots__ = ("_fallback", "folder", "pool", "split")

    def __init__(self, folder: Pool, fallback: Action) -> None:
        self.folder = folder
        self._fallback = fallback
        self.pool = fallback.pool
        self.split = fallback.split

    @property
    def _server(self) -> FileServer:
        return cast("FileConnector", self.folder.connector).server

    def lacks_file(self, method: bytes, target: bytes) -> bool:
        """Return whether it is certain, without waiting for a disk, that there is no such file."""
        return method not in (b"GET", b"HEAD") or self._server.folder.lacks(target)

    async def has_file(self, target: bytes) -> bool:
        """Return whether the folder has a file for `target`."""
        return await self._server.has(target)

    def with_pool(self, pool: Pool) -> Action:
        return FilesFirst(self.folder, ToPool(pool))

    def plan(self, draft: PlanDraft) -> None:
        """Have the C fast path leave a request to Python, unless there is certainly no file."""
        draft.admission_steps.append(Step(Do.LOOK_FOR_FILE))

    def explain(self) -> str:
        return f"serves a file if there is one, and otherwise {self._fallback.explain()}"
