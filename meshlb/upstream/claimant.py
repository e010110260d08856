"""The interface of a request or a response that waits for a claim by callback, without a task."""

from typing import Protocol

from meshlb.net.containment import Abortable


class Claimant(Abortable, Protocol):
    """Waits for a claim; it is aborted if its `claimed` raises."""

    def claimed(self) -> None:
        """Continue, as the claim has been decided."""
