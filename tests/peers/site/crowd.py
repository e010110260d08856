"""Runs the clients and backends of numbered streams at a site's switch, in one thread."""

import asyncio
import time
from collections.abc import Coroutine
from concurrent.futures import Future
from contextlib import AsyncExitStack
from threading import Thread
from typing import Any

from tests.peers.site.machines import MachineNetwork
from tests.peers.site.stream import Habit, Stream
from tests.peers.site.stream_backends import StreamBackends
from tests.peers.site.stream_clients import StreamClient, StreamTarget

LOOK_S = 1.0
AFTERMATH_S = 8.0
"""How long the other side is watched after one has failed. A reset may be lost on its way."""


class StreamCrowd:
    """The open streams and their backends, which end with the site."""

    def __init__(self, site: MachineNetwork) -> None:
        self.streams: dict[str, Stream] = {}
        self._stack, self._is_over = AsyncExitStack(), asyncio.Event()
        self.backends = StreamBackends(self.streams, self._stack)
        self._loop = asyncio.new_event_loop()
        thread = Thread(target=self._run, daemon=True)
        with site.switch.entered():  # A thread inherits the namespace.
            thread.start()
        site.stack.callback(thread.join)
        site.stack.callback(self._loop.call_soon_threadsafe, self._is_over.set)

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._is_over.wait())
            runner.run(self._stack.aclose())

    def start(self, work: Coroutine[Any, Any, None]) -> Future[None]:
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    async def carry(self, stream: Stream, target: StreamTarget, *, silent_s_max: float) -> None:
        """Open a stream, and return once it has ended at both sides, or has failed."""
        self.streams[stream.name] = stream
        silent_s_max += stream.lasts_s if stream.habit is Habit.IDLE else 0
        client = asyncio.create_task(stream.run_side("client", StreamClient(stream, target).run()))
        while (
            not stream.errors and (await asyncio.wait([client, *stream.tasks], timeout=LOOK_S))[1]
        ):
            if time.monotonic() > stream.progress_at + silent_s_max:
                stream.fail("client", TimeoutError(f"no byte came for {silent_s_max:.0f} s"))
        await asyncio.wait(stream.tasks, timeout=AFTERMATH_S)
        del self.streams[stream.name]
        for task in stream.tasks:
            task.cancel()

    async def finish(self, backend: str = "", *, after_s: float = 0) -> None:
        """Make the senders of all open streams, or of those at a backend, send their last bytes."""
        await asyncio.sleep(after_s)
        for stream in self.streams.values():
            if backend in ("", stream.backend):
                stream.must_end.set()
