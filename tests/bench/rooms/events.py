"""The events that may split a room or lose its edits."""

from asyncio import create_task, gather, sleep, wait
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial

from tests.bench.rooms.clients import MOMENT_S, Outcome
from tests.bench.rooms.sites import FOUR, SHORT_TTL_S, THREE, RoomSite

LACKING = Outcome("–", "–")
"""The outcome of an operation that a proxy does not have."""


async def first_joins(site: RoomSite) -> Outcome:
    rooms = site.rooms()
    await rooms.join(2)
    return await rooms.verdict()


async def backend_added(site: RoomSite) -> Outcome:
    """Also record the spread, in a pool in which no rooms of earlier events count."""

    def record(title: str, spread: Counter[str | None]) -> None:
        site.spreads[title] = "/".join(str(spread[name]) for name in FOUR)

    rooms = await site.rooms().open()
    first = await site.rooms("short").open()
    await site.serve(FOUR)
    await sleep(1)
    await rooms.join()
    later = await site.rooms("short").open()
    record("30 rooms, a fourth backend, 30 more", first.spread() + later.spread())
    first.leave()
    later.leave()
    outcome, _ = await gather(rooms.verdict(), sleep(2 * SHORT_TTL_S))
    await first.join()
    record("the first 30, reopened after their ttl", first.spread())
    first.leave()
    await site.serve(THREE)
    return outcome


async def backends_changed(
    pool: str, names: tuple[str, ...], pause_s: float, site: RoomSite
) -> Outcome:
    rooms = await site.rooms(pool).open()
    await site.serve(names)
    await sleep(pause_s)
    await rooms.join()
    outcome = await rooms.verdict()
    await site.serve(THREE)
    return outcome


async def ordered(verb: str, site: RoomSite, word: str = "room") -> Outcome:
    if verb not in site.ORDERS:
        return LACKING
    rooms = await site.rooms(word=word).open()
    order = create_task(site.order(verb))
    await wait([order], timeout=4)
    await rooms.join()
    await order
    await rooms.join()
    outcome = await rooms.verdict()
    await site.order("ready")
    return outcome


async def unpinned(site: RoomSite) -> Outcome:
    if "unpin" not in site.ORDERS:
        return LACKING
    rooms = await site.rooms().open()
    for room in rooms.clients:
        await site.order("unpin", room)
    await rooms.join()
    return await rooms.verdict()


async def backend_fails(site: RoomSite, *, refuses: bool = False, resets: bool = False) -> Outcome:
    rooms, backend = await site.rooms().open(), site.backends["s1"]
    backend.health = 503
    if refuses:
        backend.listener.close()
    if resets:
        backend.documents.cancel_saves()
        for writer in [*backend.connections]:
            writer.transport.abort()
    await sleep(4)
    await gather(rooms.join(patience_s=0.5), sleep(1))
    backend.health = 200
    if refuses:
        await backend.listen()
    await site.wait_in_service()
    await rooms.join()
    return await rooms.verdict()


async def full(site: RoomSite) -> Outcome:
    rooms = await site.rooms("small").open()
    await rooms.join()
    return await rooms.verdict(all_fit=False)


async def spelled(spell: Callable[[str], str], site: RoomSite) -> Outcome:
    rooms = await site.rooms().open()
    await rooms.join(spell=spell)
    return await rooms.verdict()


async def upgraded(site: RoomSite) -> Outcome:
    rooms = await site.rooms().open()
    await gather(site.upgrade(), rooms.join())
    await rooms.join()
    return await rooms.verdict()


async def unreachable(site: RoomSite) -> Outcome:
    rooms, node = await site.rooms().open(), site.alive[0]
    site.network.cut_one_way([node], [site.backends["s1"].host])
    await sleep(1)
    await gather(rooms.join(node=node, patience_s=4), sleep(5))
    site.network.heal()
    await site.wait_in_service()
    await rooms.join()
    return await rooms.verdict()


async def partition(site: RoomSite, *, are_old: bool) -> Outcome:
    rooms = await site.rooms().open() if are_old else site.rooms()
    site.network.cut(site.alive[:1], site.alive[1:])
    await sleep(4)
    for node in site.alive[:2]:
        await rooms.join(node=node)
    await sleep(MOMENT_S + 1)
    site.network.heal()
    await sleep(6)
    await rooms.join()
    return await rooms.verdict()


async def rack_cut(site: RoomSite, *, are_old: bool) -> Outcome:
    """Cut off one node and one server, for longer than a room stays at a server that is down."""
    rooms = await site.rooms().open() if are_old else site.rooms()
    lone_server, *other_servers = (backend.host for backend in site.backends.values())
    site.network.cut([site.alive[0], lone_server], [*site.alive[1:], *other_servers])
    for pause_s in 10, 25:
        await sleep(pause_s)
        for node in site.alive[:2]:
            await rooms.join(node=node)
    await sleep(MOMENT_S + 1)
    site.network.heal()
    await site.wait_in_service()
    await rooms.join()
    return await rooms.verdict()


async def node_killed(site: RoomSite) -> Outcome:
    rooms = await site.rooms().open()
    site.kill_last_node()
    await rooms.join()
    return await rooms.verdict()


EVENTS: dict[str, Callable[[RoomSite], Awaitable[Outcome]]] = {
    "first joins at two nodes at once": first_joins,
    "backend added": backend_added,
    "backend added, room in the path": partial(backends_changed, "paths", FOUR, 1),
    "backend removed from the file": partial(backends_changed, "app", THREE[1:], 0),
    "drain": partial(ordered, "drain"),
    "drain --move": partial(ordered, "move"),
    "drain --move, 60 messages a second": partial(ordered, "move", word="busy"),
    "maintenance": partial(ordered, "maintenance"),
    "unpin": unpinned,
    "backend crashes, is back after 5 s": partial(backend_fails, refuses=True, resets=True),
    "backend fails its check for 5 s": backend_fails,
    "backend refuses connections for 5 s": partial(backend_fails, refuses=True),
    "max_connections reached": full,
    "backend added, room beyond its ttl": partial(backends_changed, "short", FOUR, 2 * SHORT_TTL_S),
    "key spelled with %3A": partial(spelled, lambda room: room.replace(":", "%3A")),
    "key spelled in capitals": partial(spelled, str.upper),
    "upgrade, or reload": upgraded,
    "one node loses a backend for 6 s": unreachable,
    "partition, rooms from before": partial(partition, are_old=True),
    "partition, rooms that begin in it": partial(partition, are_old=False),
    "rack cut off, rooms from before": partial(rack_cut, are_old=True),
    "rack cut off, rooms that begin in it": partial(rack_cut, are_old=False),
    "node killed": node_killed,
}

_OPERATIONS = ("backend added", "backend removed", "drain", "maintenance", "unpin", "upgrade")
PLANNED = {name for name in EVENTS if name.startswith(_OPERATIONS)}
"""The events that an operator causes."""
