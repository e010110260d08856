"""The register of the bugs that a process has survived."""

from meshlb.logs.bugs import BUGS_MAX, Bug, BugRegister


def test_one_bug_too_many_displaces_the_one_that_occurred_longest_ago() -> None:
    register = BugRegister()
    for part in (*range(BUGS_MAX), 0, BUGS_MAX):
        register.add(Bug(str(part), "KeyError", (), 1, 0.0))
    times = {bug.part: bug.times for bug in register.take()}
    assert (len(times), times["0"], times.get("1")) == (BUGS_MAX, 2, None)
    assert (register.all(), register.total) == ([], BUGS_MAX + 2)
