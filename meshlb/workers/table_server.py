"""The main process's end of a worker's stick table: handles the worker's writes to the table.

A worker can claim a pin (have the cluster agree on it), create a pin without a claim, and touch a
pin (postpone its expiry). A pin's epoch counts how often its key was pinned again.

Every message is checked. Nothing of a malformed message is used, and its worker is killed. A pin is
committed to the store before the worker learns of it; see `meshlb.cluster.member_loop`.
"""

from collections.abc import Callable
from functools import partial

from meshlb.core.affinity.pins.address_pins import renew_address
from meshlb.core.affinity.pins.table import StickTable
from meshlb.core.pins.pin import EPOCH_MAX, LIFETIME_S_MAX, Pin, Proposal
from meshlb.errors import NoQuorumError, WorkerError
from meshlb.workers.messages import Claim, ClaimResult, CreateUnclaimed, Touch


class TableServer:
    """Serves the stick table to one worker. Claims can outlive it, so call `close` when it ends."""

    def __init__(
        self,
        table: StickTable,
        now: Callable[[], float],
        send_result: Callable[[ClaimResult], None],
    ) -> None:
        """Store the dependencies.

        Args:
            table: the main process's stick table.
            now: reads the stick table's clock.
            send_result: sends an answer to the worker; must not raise.
        """
        self._table = table
        self._now = now
        self._send_result = send_result
        self._is_open = True

    def close(self) -> None:
        """Ignore messages and send no answers, as the worker or the table is gone.

        The cluster still agrees on pins that were claimed.
        """
        self._is_open = False

    def reopen(self, table: StickTable, now: Callable[[], float]) -> None:
        """Continue after `close` with another table, which has no claims of this worker yet."""
        self._table = table
        self._now = now
        self._is_open = True

    def handle(self, message: Claim | CreateUnclaimed | Touch) -> None:
        """Carry out a message of the worker.

        Raises:
            WorkerError: the message is malformed.
        """
        if not self._is_open:
            return
        match message:
            case Claim(token, proposal):
                table = self._table
                table.claim_soon(
                    _checked_proposal(proposal), partial(self._on_claimed, table, token)
                )
            case CreateUnclaimed(proposal, epoch):
                _check_ranges(epoch or 0)
                # Without an epoch the key is newly generated. In strict mode, where a session
                # starts only with an agreed pin, such a key needs a claim.
                if epoch is not None or not self._table.is_strict:
                    self._table.create_unclaimed(_checked_proposal(proposal), epoch=epoch)
            case Touch(key, backend, epoch, ttl_s):
                _check_ranges(epoch, ttl_s)
                pin = self._table.look_up(key, self._now())
                # A touch that names no backend applies to whichever pin the key has.
                if pin is not None and (
                    not backend or (pin.backend, pin.epoch) == (backend, epoch)
                ):
                    self._table.touch(key, pin, ttl_s)
                    if not backend:  # The worker cannot read the pins of an address either.
                        renew_address(self._table, key, pin, self._now())

    def _on_claimed(self, table: StickTable, token: int, outcome: Pin | NoQuorumError) -> None:
        """Send the worker the outcome of its claim, unless that table is no longer in use."""
        if not self._is_open or table is not self._table:
            return
        if isinstance(outcome, NoQuorumError):
            self._send_result(ClaimResult(token, None, str(outcome)))
        else:
            self._send_result(ClaimResult(token, outcome, ""))


def _check_ranges(epoch: int, *lifetimes_s: float) -> None:
    """Raise `WorkerError` if the epoch or a lifetime does not fit into a stored pin."""
    if epoch > EPOCH_MAX or not all(
        0 <= lifetime_s <= LIFETIME_S_MAX for lifetime_s in lifetimes_s
    ):
        raise WorkerError("the epoch or lifetime of a pin is out of range")


def _checked_proposal(proposal: Proposal) -> Proposal:
    _check_ranges(proposal.moved_from_epoch, proposal.ttl_s, proposal.max_age_s or 0.0)
    return proposal
