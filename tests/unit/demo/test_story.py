"""A demo that runs for days does not grow."""

from meshlb.demo.story import EVENTS_MAX, LOSSES_MAX, EventLog, Score


def test_the_latest_events_are_kept() -> None:
    story = EventLog(lambda: 0.0, lambda event: None)
    for number in range(EVENTS_MAX + 1):
        story.add(str(number))
    assert (len(story.events), story.events[0].text) == (EVENTS_MAX, "1")


def test_the_first_losses_are_kept() -> None:
    score = Score()
    for number in range(LOSSES_MAX + 1):
        score.record_loss(str(number))
    assert (len(score.losses), score.losses[0]) == (LOSSES_MAX, "0")
