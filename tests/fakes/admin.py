"""The admin API of a node in memory, at a port of its own."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import trio

from meshlb.admin.api import build_app
from meshlb.admin.serve import serve
from meshlb.config import AdminSettings
from meshlb.model import Address
from meshlb.net.admin_port.listening import AdminSocket
from tests.fakes.node import FakeNode


@contextmanager
def served(node: FakeNode) -> Iterator[str]:
    """Its address; it is served by another thread, for whoever blocks."""
    bound: list[str] = []
    started = threading.Event()
    stop: list[Callable[[], None]] = []

    async def run() -> None:
        door = AdminSocket(Address("127.0.0.1", 0))
        # With the default address, it would also take the machine's socket in /run/meshlb.
        settings = AdminSettings.model_validate({"bind": str(door.place)})
        async with trio.open_nursery() as nursery:
            await nursery.start(
                partial(serve, settings, build_app(node.parts()), door=door, token=lambda: None)
            )
            bound.append(str(door.place))
            token = trio.lowlevel.current_trio_token()
            stop.append(partial(token.run_sync_soon, nursery.cancel_scope.cancel))
            started.set()
        door.close()

    thread = threading.Thread(target=trio.run, args=(run,))
    thread.start()
    while not started.wait(0.1):
        assert thread.is_alive(), "the admin API has not started: see the error of its thread"
    try:
        yield f"http://{bound[0]}"
    finally:
        stop[0]()
        thread.join(10)
        assert not thread.is_alive()
