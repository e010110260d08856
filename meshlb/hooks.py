"""The two ways in which a part calls another part that cannot be an argument of its constructor.

`LateBound` holds a collaborator that decides something, where two parts need each other.
`Notification` tells a subscriber, if there is one, that something has happened.
"""

from collections.abc import Callable


class LateBound[T]:
    """A collaborator that is created after its user. To use it before `bind` is a bug.

    A user that really runs without it names a `stand_in`, which serves until `bind`.
    """

    __slots__ = ("_collaborator",)

    def __init__(self, *, stand_in: T | None = None) -> None:
        self._collaborator = stand_in

    def bind(self, collaborator: T) -> None:
        """Use `collaborator` from now on."""
        self._collaborator = collaborator

    def get(self) -> T:
        """Return the collaborator."""
        assert self._collaborator is not None, "a collaborator is used before it is bound"
        return self._collaborator


class Notification[*Ts]:
    """Tells one subscriber of an event. A new subscriber replaces the previous one.

    So a part that outlives a membership never calls into the parts of an earlier one.

    Attributes:
        notify: the owner calls this. It is the subscriber itself, which saves a call.
    """

    __slots__ = ("notify",)

    def __init__(self) -> None:
        self.notify: Callable[[*Ts], None] = _ignore

    def subscribe(self, subscriber: Callable[[*Ts], None]) -> None:
        """Call `subscriber` for each event from now on."""
        self.notify = subscriber

    def unsubscribe(self) -> None:
        """Call nobody from now on."""
        self.notify = _ignore


def _ignore(*arguments: object) -> None:
    """Do nothing, as nobody has subscribed."""
