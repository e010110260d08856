"""The interface of a request or a response that waits for a claim by callback, without a task.

A claim asks the cluster to agree on a session's pin.
"""

from typing import Protocol

from meshlb.net.containment import Abortable


class Claimant(Abortable, Protocol):
    """The party that waits for a claim. It is aborted if its `on_claimed` raises."""

    def on_claimed(self) -> None:
        """Continue with the request or response, now that the claim has been decided."""
