"""Shares the reasons why sessions have moved among the nodes, for `meshlb explain`.

A node posts the moves that it makes, so that their reasons outlast it. A node that was away at
that time asks the others when an operator wants to know.

Spec: protocol/spec/broadcast.md, B160 and B161.
"""

from typing import Final

import trio

from meshlb.cluster.asking import ANSWER_S_MAX, Inquiry, Waiter
from meshlb.cluster.mesh import Mesh
from meshlb.cluster.pins.history import CHANGES_PER_KEY_MAX
from meshlb.cluster.pins.move_log import Move
from meshlb.model import NodeName, SessionKey
from meshlb.wire.paging import paginate
from meshlb.wire.topics import Topic
from meshlb.wire.versions import Feature

POST_EVERY_S: Final = 0.1
"""The pause between two posts. The moves that a killed node has not posted lose their reasons."""

MOVES_PER_POST_MAX: Final = 200
"""The most moves that are posted at a time, so that a large failover delays no other messages."""

# With `in_lockdown`, a topic stays in use while the cluster replaces stolen secrets.
MOVED: Final = Topic("sessions-moved", tuple[Move, ...], in_lockdown=True)


class MoveReports:
    """Sends this node's moves to the other nodes, and adds theirs to its `MoveLog`."""

    def __init__(self, mesh: Mesh) -> None:
        """Receive the moves of other members from now on; the caller has to start `run`."""
        self._mesh = mesh
        self._moves = mesh.pins.history.moves
        self._waiter = Waiter()
        self._moves.on_own_move.subscribe(self._waiter.wake)
        mesh.broadcasts.handle(MOVED, self._on_moves)
        self._inquiry = Inquiry(
            mesh,
            "moves",
            SessionKey,
            tuple[Move, ...],
            self._on_query,
            feature=Feature.MOVES,
            in_lockdown=True,
        )

    async def run(self) -> None:
        """Post this node's moves, and answer the other nodes, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._inquiry.run)
            await self._post_own_moves()

    async def _post_own_moves(self) -> None:
        unsent = self._moves.unsent
        while True:
            await self._waiter.until(lambda: bool(unsent))
            moves = [unsent.popleft() for _ in range(min(len(unsent), MOVES_PER_POST_MAX))]
            self._mesh.best_effort.post(MOVED, *paginate(moves))
            await trio.sleep(POST_EVERY_S)

    async def fetch_missing(self, key: SessionKey, epoch: int) -> bool:
        """Ask the other nodes if the log lacks a move that has led to this `epoch` of the pin.

        Return whether they were asked.
        """
        listed_epochs = {*range(max(1, epoch - CHANGES_PER_KEY_MAX + 1), epoch + 1)}
        if not epoch or listed_epochs <= {move.epoch for move in self._moves.moves_of(key)}:
            return False
        result = await self._inquiry.ask(key, timeout_s=ANSWER_S_MAX)
        for name, moves in result.answers.items():
            self._on_moves(name, moves)
        return True

    async def _on_query(self, key: SessionKey) -> tuple[Move, ...]:
        return tuple(self._moves.moves_of(key)[-CHANGES_PER_KEY_MAX:])

    def _on_moves(self, sender: NodeName, moves: tuple[Move, ...]) -> None:
        for move in moves:
            self._moves.add(move)
