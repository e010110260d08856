"""Rise and fall: how many probe results in a row change the health of a backend.

The options are those of HAProxy. `meshlb.upstream.health.prober` makes the probes.

    state        good result                    failed result
    not probed   UP                             DOWN
    UP           UP, failures forgotten         DOWN after `fall` in a row
    DOWN         UP after `rise` in a row       DOWN, successes forgotten
"""


class Health:
    """The health of one backend, according to its probes.

    Attributes:
        contrary_results: how many of the latest results in a row contradict the present state:
            failures while the backend is up, or successes while it is down.
    """

    def __init__(self, *, rise: int, fall: int, up: bool | None = None) -> None:
        """Start in the state `up`.

        Args:
            rise: the number of good results in a row that bring the backend up; at least 1.
            fall: the number of failed results in a row that take it down; at least 1.
            up: whether the backend is up; with None, the first result decides.
        """
        assert rise >= 1
        assert fall >= 1
        self._rise = rise
        self._fall = fall
        self._up = up
        self.contrary_results = 0

    def record(self, *, good: bool) -> bool:
        """Add a result; return whether the backend is up now."""
        if self._up is None or good is self._up:  # The first result, or one that changes nothing.
            self._up = good
            self.contrary_results = 0
            return good
        self.contrary_results += 1
        if self.contrary_results >= (self._rise if good else self._fall):
            self._up = good
            self.contrary_results = 0
        return self._up
