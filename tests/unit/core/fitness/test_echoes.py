import pytest

from meshlb.core.fitness.echoes import BURST_PINGS, BURSTS_MAX, EchoHistory, EchoRound, PathState

PROMPT, LATE, NOTHING = EchoRound(1, [0.0], [0.0]), EchoRound(1, [0.3], [0.3]), EchoRound(1, [], [])
SOME = EchoRound(BURST_PINGS, [0.0] * 6, [0.0] * 5)


def after(rounds: list[EchoRound]) -> EchoHistory:
    record = EchoHistory()
    for each in rounds:
        record.add(each)
    return record


@pytest.mark.parametrize(
    ("rounds", "state"),
    [
        ([NOTHING] * 3, PathState.SILENT),
        ([EchoRound(1, [0.0], [])] * 3, PathState.SMALL_ONLY),
        ([LATE] * 3, PathState.SLOW),
        ([SOME, PROMPT, SOME, SOME], PathState.LOSSY),
        ([LATE, LATE, PROMPT, LATE], PathState.UNSURE),
        ([SOME, NOTHING, NOTHING, NOTHING, SOME, PROMPT], PathState.UNSURE),  # It restarts.
        ([LATE] * 3 + [NOTHING], PathState.SLOW),
        ([SOME] * 3 + [PROMPT] * 3, PathState.GOOD),
    ],
)
def test_only_a_lasting_fault_makes_a_path_bad(rounds: list[EchoRound], state: PathState) -> None:
    assert after([PROMPT] * 3 + rounds).state is state


def test_a_far_machine_has_never_worked_and_gets_no_bursts() -> None:
    record = after([EchoRound(1, [0.05], [0.05])] * 9)
    assert not record.has_worked
    assert not record.needs_burst


@pytest.mark.parametrize(
    ("single", "state"), [(PROMPT, PathState.GOOD), (EchoRound(1, [], [0.0]), PathState.LOSSY)]
)
def test_a_limit_on_the_rate_of_pings_is_no_lasting_loss(single, state) -> None:
    record = after([PROMPT] * 3 + [NOTHING])
    for _ in range(BURSTS_MAX + 9):
        record.add(SOME if record.needs_burst else single)
    assert record.state is state
