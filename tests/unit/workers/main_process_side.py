"""The main process's end of a worker's stick table."""

from collections.abc import Callable

from meshlb.core.pins.pin import Pin, Proposal
from meshlb.errors import NoQuorumError
from meshlb.model import SessionKey
from meshlb.workers.messages import ClaimResult
from meshlb.workers.table_server import TableServer
from tests.fakes.pins import NOW, a_pin


class Table:
    """The main process's stick table that notes what it is asked."""

    is_strict = False

    def __init__(self) -> None:
        self.pins: dict[SessionKey, Pin] = {}
        self.claims: list[tuple[Proposal, Callable[[Pin | NoQuorumError], None]]] = []
        self.planted: list[tuple[Proposal, int | None]] = []
        self.touched: list[tuple[SessionKey, float]] = []

    def look_up(self, key: SessionKey, now: float) -> Pin | None:
        return self.pins.get(key)

    def claim_soon(self, proposal, on_done) -> None:
        self.claims.append((proposal, on_done))

    async def claim(self, proposal: Proposal) -> Pin:
        raise AssertionError("the table server must use claim_soon, which does not wait")

    def create_unclaimed(self, proposal: Proposal, *, epoch: int | None = None) -> Pin:
        self.planted.append((proposal, epoch))
        return a_pin()

    def touch(self, key: SessionKey, pin: Pin, ttl_s: float) -> None:
        self.touched.append((key, ttl_s))


class MainProcessSide:
    def __init__(self) -> None:
        self.table = Table()
        self.answers: list[ClaimResult] = []
        self.table_server = TableServer(self.table, lambda: NOW, self.answers.append)
