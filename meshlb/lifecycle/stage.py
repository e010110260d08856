"""Says how far a `Node` has come in its life. `phases` advances it, and other parts read it."""

import trio


class Stage:
    """The events in the life of one `Node`.

    Attributes:
        serving_started: set once clients are accepted.
        takeover_complete: set, except while the previous process hands its connections over.
        stop_requested: set once the node is to leave the cluster.
        should_end: set once the node is to stop serving, either to leave or for an upgrade.
    """

    def __init__(self, *, has_previous_process: bool) -> None:
        self._awaits_takeover = has_previous_process
        self.serving_started, self.takeover_complete = trio.Event(), trio.Event()
        self.stop_requested, self.should_end = trio.Event(), trio.Event()
        self.takeover_complete.set()

    @property
    def is_taking_over(self) -> bool:
        """Whether the previous process has yet to hand everything over."""
        return self._awaits_takeover or not self.takeover_complete.is_set()

    def begin_takeover(self) -> None:
        """Note that the previous process now begins to hand its connections over."""
        self._awaits_takeover = False
        self.takeover_complete = trio.Event()

    def leave(self) -> None:
        """Start the same shutdown as SIGTERM."""
        self.stop_requested.set()
        self.should_end.set()
