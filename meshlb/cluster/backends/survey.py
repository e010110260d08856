"""Asks every node for its current use of a backend, and has the backend's tunnels closed.

The periodic reports of the module `loads` may be a second old. A script that is about to stop a
backend needs fresh numbers, and has to know which nodes have not answered. `BackendSurvey` gets
both.

Spec: protocol/spec/broadcast.md, B41 to B44, and B142.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from meshlb.cluster.asking import NO_ANSWER_REASON, Survey, unreachable_nodes
from meshlb.cluster.mesh import Mesh
from meshlb.model import POSITIONS, BackendId, BackendName, NodeName, PoolName, StreamAction
from meshlb.wire.topics import Topic

WRITING_ROOMS_MAX: Final = 1_024
"""The most items in `BackendUse.writing`, so that a report fits into one payload."""


class BackendQuery(NamedTuple):
    """A request for a `BackendReport`."""

    number: int
    """The id of the query, which its reports repeat."""
    pool: PoolName
    backend: BackendName


class BackendUse(NamedTuple):
    """The state and load of a backend at one node, summed over the node's processes."""

    state: str = ""
    """The state that the node shows; empty if it does not have the backend."""
    is_drained: bool = True
    """Whether the node has been told to give the backend no new sessions."""
    in_flight: int = 0
    tunnels: int = 0
    waiting: int = 0
    """The number of requests that are queued for the backend."""
    pins: int = 0
    """The number of pins that point to the backend."""
    doubt: str = ""
    """Why the node's real load may be higher than these numbers; empty if they are complete."""
    writing: tuple[int, ...] = ()
    """The rooms with unanswered writes, each given as the `position_of` its key.
    """


class BackendReport(NamedTuple):
    """A node's answer to the query with the id `number`."""

    number: int
    use: BackendUse


class TunnelOrder(NamedTuple):
    """A command to close some of a backend's tunnels, so that their sessions move gradually.

    It covers the tunnels for whose session key `position_of` (0 to 65,535) is below `upto`.
    """

    pool: PoolName
    backend: BackendName
    upto: int


class StreamOrder(NamedTuple):
    """A `TunnelOrder` that does not end event streams."""

    pool: PoolName
    backend: BackendName
    upto: int
    cuts: bool
    """Whether all requests of these sessions are cut; otherwise they may finish."""


# `in_lockdown`: these messages pass even while stolen secrets are being replaced.
QUERY_TOPIC: Final = Topic("backend-survey", BackendQuery, in_lockdown=True)
REPORT_TOPIC: Final = Topic("backend-report", BackendReport, in_lockdown=True)
CLOSE_TOPIC: Final = Topic("backend-close", TunnelOrder, in_lockdown=True)
CLOSE_STREAMS_TOPIC: Final = Topic("backend-close-streams", StreamOrder, in_lockdown=True)


class ClusterUse(NamedTuple):
    """The result of a survey: each node that may have clients is in one of the two maps."""

    answers: dict[NodeName, BackendUse]
    """The numbers of the nodes that have answered without a `doubt`."""
    missing: dict[NodeName, str]
    """The nodes whose numbers are unknown, with the reasons."""


class BackendSurvey:
    """Surveys a backend's use at all nodes, and answers their surveys; lasts as long as `Mesh`."""

    def __init__(
        self,
        mesh: Mesh,
        *,
        own_use: Callable[[BackendId], BackendUse],
        close: Callable[[BackendId, int, StreamAction], None],
    ) -> None:
        """Answer the other members in `mesh` from now on.

        Args:
            own_use: returns this node's requests, tunnels and pins at a backend.
            close: carries out a `TunnelOrder` or a `StreamOrder` at this node.
        """
        self._mesh = mesh
        self._survey = Survey[BackendUse]()
        self._own_use = own_use
        self._close = close
        mesh.broadcasts.handle(QUERY_TOPIC, self._answer)
        mesh.broadcasts.handle(REPORT_TOPIC, self._receive_report)
        mesh.broadcasts.handle(CLOSE_TOPIC, self._receive_close)
        mesh.broadcasts.handle(CLOSE_STREAMS_TOPIC, self._receive_close)

    async def ask(self, backend: BackendId) -> ClusterUse:
        """Return each node's requests, tunnels and pins at `backend`."""
        reports = await self._survey.ask(
            self._mesh, QUERY_TOPIC, lambda number: BackendQuery(number, *backend)
        )
        reports[self._mesh.name] = self._own_use(backend)

        # Give each node a reason why its numbers are unknown; later lines overrule earlier ones. A
        # live node that has answered gets its `doubt`, which is empty if its numbers are complete.
        live = [member.name for member in self._mesh.proxies() if member.is_live]
        reasons = dict.fromkeys(live, NO_ANSWER_REASON) | unreachable_nodes(self._mesh)
        reasons |= {name: use.doubt for name, use in reports.items() if name in live}

        answers = {name: reports[name] for name in sorted(reasons) if not reasons[name]}
        return ClusterUse(answers, {name: reason for name, reason in reasons.items() if reason})

    def close_tunnels(
        self, backend: BackendId, upto: int, streams: StreamAction = StreamAction.END
    ) -> None:
        """Have all nodes close the backend's tunnels below the position `upto`; see `TunnelOrder`.

        The command is not acknowledged: the next one makes up for one that is lost.
        """
        if streams is StreamAction.END:
            self._mesh.best_effort.post(CLOSE_TOPIC, TunnelOrder(*backend, upto))
        else:
            order = StreamOrder(*backend, upto, cuts=streams is StreamAction.CUT)
            self._mesh.best_effort.post(CLOSE_STREAMS_TOPIC, order)
        self._close(backend, upto, streams)

    def _answer(self, sender: NodeName, query: BackendQuery) -> None:
        """Send the report, which arrives before the acknowledgement of the query."""
        use = self._own_use((query.pool, query.backend))
        self._mesh.best_effort.post(REPORT_TOPIC, BackendReport(query.number, use), to=sender)

    def _receive_report(self, sender: NodeName, report: BackendReport) -> None:
        use = report.use
        if min(use.in_flight, use.tunnels, use.waiting, use.pins) < 0:
            raise ValueError("a number in the report of a backend is negative")
        self._survey.answers_to(report.number)[sender] = use

    def _receive_close(self, sender: NodeName, command: TunnelOrder | StreamOrder) -> None:
        if not 0 <= command.upto <= POSITIONS:
            raise ValueError("the position in an order to close tunnels is out of range")
        streams = StreamAction.END
        if isinstance(command, StreamOrder):
            streams = StreamAction.CUT if command.cuts else StreamAction.KEEP
        self._close((command.pool, command.backend), command.upto, streams)
