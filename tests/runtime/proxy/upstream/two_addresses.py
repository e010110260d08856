"""A rig whose backend `s1` is a name with two addresses."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from trio.testing import wait_all_tasks_blocked

from meshlb.upstream.backend import set_addresses
from tests.runtime.proxy.rig import Rig, running
from tests.runtime.proxy.wire import Origin


async def resolve_to_two_addresses(rig: Rig) -> None:
    """Stop look-ups and probes, and give `s1` the addresses 127.0.0.1 and 127.0.0.2."""
    rig.plane.backend_watch.stop()
    await wait_all_tasks_blocked()  # A look-up may just have finished.
    set_addresses(rig.backend(), [("127.0.0.1", 0), ("127.0.0.2", 0)])


@asynccontextmanager
async def two_healthy_addresses(
    folder: Path, pool: str, protocol: str = "tcp"
) -> AsyncIterator[Rig]:
    """Run a listener; the test plays the two addresses as the origins `s1` and `s2`."""
    first = Origin()
    async with running(
        folder, {"s1": f"localhost:{first.port}"}, protocol=protocol, pool=pool
    ) as rig:
        rig.origins = {"s1": first, "s2": Origin("127.0.0.2", first.port)}
        await resolve_to_two_addresses(rig)
        for endpoint in rig.backend().endpoints:
            endpoint.reason = ""
            endpoint.set_healthy(True)
        yield rig
        await rig.leave()
