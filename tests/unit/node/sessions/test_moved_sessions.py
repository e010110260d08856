"""A node closes the connections of announced sessions, but only once their pins have moved."""

from types import SimpleNamespace
from unittest.mock import Mock

import trio

from meshlb.node.sessions.moved_sessions import (
    CLOSE_AGAIN_S,
    LEAVING,
    WATCH_S,
    Announcement,
    MovedSessions,
)
from tests.fakes.mesh import FakeMesh
from tests.fakes.pins import a_pin

MOVES, STAYS = b"m" * 16, b"s" * 16


async def test_only_sessions_whose_pins_have_left_are_closed(nursery, autojump_clock) -> None:
    pins = dict.fromkeys((MOVES, STAYS), a_pin("s1"))
    mesh, serving = FakeMesh("a", "b"), Mock(handover=Mock(is_paused=False))
    mesh.table = SimpleNamespace(look_up=lambda key, now: pins[key])
    mesh.clock = SimpleNamespace(now=trio.current_time)
    nursery.start_soon(MovedSessions(mesh, serving).run)
    mesh.hear("b", LEAVING, LEAVING.pack(Announcement(7, "app", "s1", (MOVES, STAYS))))
    await trio.sleep(1)
    pins[MOVES] = a_pin("s2")
    await trio.sleep(CLOSE_AGAIN_S / 2)
    serving.tunnel_closing.close_sessions.assert_called_once_with(("app", "s1"), (MOVES,))

    await trio.sleep(WATCH_S)
    serving.reset_mock()
    pins[STAYS] = a_pin("s2")
    await trio.sleep(WATCH_S)
    serving.tunnel_closing.close_sessions.assert_not_called()
