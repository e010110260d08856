"""Asks all nodes at which backends the clients of a room are connected, for `meshlb explain`.

Spec: protocol/spec/broadcast.md, "Topics".
"""

from collections.abc import Callable, Mapping

from meshlb.cluster.asking import ANSWER_S_MAX, Inquiry
from meshlb.cluster.mesh import Mesh
from meshlb.model import BackendName, SessionKey
from meshlb.views import RoomView


class RoomSurvey:
    """Asks all nodes about their connections in a room, and answers their queries."""

    def __init__(
        self, mesh: Mesh, count_local: Callable[[SessionKey], Mapping[BackendName, int]]
    ) -> None:
        """Prepare to answer queries.

        Args:
            count_local: returns the number of this node's connections in a room, by backend.
        """
        self._count_local = count_local
        self._inquiry = Inquiry(
            mesh,
            "room",
            SessionKey,  # The query is the room's key.
            dict[str, int],  # The answer has the number of connections by backend.
            self._on_query,
            in_lockdown=True,  # This works even while the cluster's secrets count as stolen.
        )

    async def run(self) -> None:
        """Answer the other nodes until cancelled."""
        await self._inquiry.run()

    async def view(self, key: SessionKey) -> RoomView:
        """Return the connections of the nodes that answer, and name the others."""
        answers, missing = await self._inquiry.ask(key, timeout_s=ANSWER_S_MAX)
        return RoomView(
            connections={str(node): counts for node, counts in answers.items()},
            missing={str(node): reason for node, reason in missing.items()},
        )

    async def _on_query(self, key: SessionKey) -> dict[str, int]:
        return {str(backend): count for backend, count in self._count_local(key).items()}
