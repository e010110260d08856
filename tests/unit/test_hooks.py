"""Collaborators that are bound late, and notifications."""

import pytest

from meshlb.hooks import LateBound, Notification


def test_a_collaborator_that_is_not_bound_yet_fails() -> None:
    with pytest.raises(AssertionError, match="before it is bound"):
        LateBound().get()


def test_a_stand_in_serves_until_the_collaborator_is_bound() -> None:
    peers = LateBound(stand_in="nobody")
    assert peers.get() == "nobody"
    peers.bind("cluster")
    assert peers.get() == "cluster"


def test_only_the_latest_subscriber_is_notified() -> None:
    notification, first, second = Notification(), [], []
    notification.notify(0)
    notification.subscribe(first.append)
    notification.notify(1)
    notification.subscribe(second.append)
    notification.notify(2)
    notification.unsubscribe()
    notification.notify(3)
    assert (first, second) == ([1], [2])
