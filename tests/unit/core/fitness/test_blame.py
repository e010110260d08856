import pytest

from meshlb.core.fitness.blame import Blame
from meshlb.core.fitness.checks import Check, Diagnosis, Reading
from meshlb.core.fitness.reports import Load, Report


def blame(accusations: str, lag_ms: int = 0) -> Blame:
    """`ab` means that a finds its line to b slow; c is a witness."""
    reports = dict.fromkeys("abcde", Report(load=Load(lag_ms=lag_ms)))
    for author, other in accusations.split():
        readings = (*reports[author].readings, Reading(other, Check.LINE_SLOW, amount=200))
        reports[author] = reports[author]._replace(readings=readings)
    return Blame(reports, {"c"})


@pytest.mark.parametrize(
    ("accusations", "named", "blamed"),
    [
        ("ab", "ab", ""),
        ("ab ba", "ab", "b"),
        ("cd dc", "cd", "c"),
        ("ba ca", "a", "a"),
        ("ab ac ad ae bc bd be", "a b", "ab"),
        ("ab bc ca", "a b c", "abc"),
        ("aa ba ca", "a", "a"),
        ("ax ay", "", ""),
    ],
)
def test_bad_lines_are_blamed_on_the_fewest_members(accusations, named, blamed) -> None:
    found = blame(accusations)
    assert " ".join("".join(each.members) for each in found.diagnoses) == named
    assert "".join(found.failing_checks) == blamed


def test_a_round_trip_that_lag_explains_accuses_nobody() -> None:
    assert not blame("ba ca", lag_ms=60).diagnoses


def test_three_accusers_are_enough() -> None:
    assert [blame("ba ca da ea").diagnosed_without(me) for me in "de"] == [set(), {"a"}]


def test_a_slow_line_has_not_recovered_because_all_nodes_lag() -> None:
    slow = Reading("a", Check.LINE_SLOW, amount=300)
    reports = {
        name: Report(readings=(slow, Reading(name, Check.CPU, amount=200)), load=Load(lag_ms=200))
        for name in "bc"
    }
    reports["a"] = Report(reasons=(Diagnosis(("a",), Check.LINE_SLOW),), load=Load(lag_ms=200))
    assert list(Blame(reports, ()).failing_checks) == ["a"]


def test_a_poor_way_to_the_clients_shows_which_end_of_a_pair_is_sick() -> None:
    poor = Check.CLIENT_NETWORK_POOR
    reports = {
        "a": Report(readings=(Reading("a", poor), Reading("b", Check.LINE_SLOW))),
        "b": Report(readings=(Reading("b", poor, is_failing=False),)),
    }
    assert [each.check for each in Blame(reports, ()).failing_checks["a"]] == [
        poor,
        Check.LINE_SLOW,
    ]


@pytest.mark.parametrize(("check", "blamed"), [(Check.NO_STREAM, "a"), (Check.LINE_SLOW, "")])
def test_a_starved_machine_explains_late_answers_but_no_missing_stream(check, blamed) -> None:
    reports = {"a": Report(load=Load(lag_ms=200))}
    for name in "bc":
        readings = Reading("a", check, amount=900), Reading(name, Check.CPU, amount=200)
        reports[name] = reports["a"]._replace(readings=readings)
    assert "".join(Blame(reports, ()).failing_checks) == blamed
