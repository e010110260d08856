"""Asks all nodes where their connections with a shared session key are, for `meshlb explain`.

Spec: protocol/spec/broadcast.md, "Topics".
"""

from collections.abc import Callable, Mapping

from meshlb.cluster.asking import ANSWER_S_MAX, Inquiry
from meshlb.cluster.mesh import Mesh
from meshlb.model import BackendName, SessionKey
from meshlb.views import RoomView
from meshlb.wire.versions import Feature


class RoomSurvey:
    """Asks all nodes about a *room* (a session key that clients share), and answers them."""

    def __init__(self, mesh: Mesh, here: Callable[[SessionKey], Mapping[BackendName, int]]) -> None:
        """`here` returns the number of this node's connections at each backend."""
        self._here = here
        self._inquiry = Inquiry(
            mesh,
            "room",
            SessionKey,
            dict[str, int],
            self._answer,
            feature=Feature.ROOMS,
            in_lockdown=True,
        )

    async def run(self) -> None:
        """Answer the other nodes until cancelled."""
        await self._inquiry.run()

    async def view(self, key: SessionKey) -> RoomView:
        """Return the connections of the nodes that answer, and name the others."""
        answers, missing, older = await self._inquiry.ask(key, timeout_s=ANSWER_S_MAX)
        missing |= dict.fromkeys(older, "its release is too old to report this")
        return RoomView(
            connections={str(node): counts for node, counts in answers.items()},
            missing={str(node): why for node, why in missing.items()},
        )

    async def _answer(self, key: SessionKey) -> dict[str, int]:
        return {str(backend): count for backend, count in self._here(key).items()}
