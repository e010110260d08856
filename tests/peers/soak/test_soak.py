"""Three minutes of `make soak`, and the rules by which it judges."""

import json
import signal
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshlb.redis.pubsub.receiver import Doubt
from tests.peers.harness.child import PYTHON, REPOSITORY, Child, wait_until
from tests.peers.soak.judge import NODE_KILLED, Cause, Harm, Incident, Judge
from tests.peers.soak.logs import LogReader
from tests.peers.soak.resources import growth
from tests.peers.soak.site import kill


def test_no_user_fails_or_moves_without_a_cause_in_three_minutes(tmp_path: Path) -> None:
    words = [PYTHON, "-m", "tests.peers.soak", "--minutes=3"]
    soak = Child("soak", words, tmp_path / "output", {"TMPDIR": str(tmp_path)})
    soak.start()
    assert soak.wait(timeout_s=1_100) == 0, soak.output()


def test_a_kill_ends_the_successor_of_a_node_but_no_reader_of_its_log(tmp_path: Path) -> None:
    def no_answer() -> None:
        raise ConnectionRefusedError

    log, program = tmp_path / "log", "import signal; print('started'); signal.pause()"
    successor = Child("successor", [PYTHON, "-uc", program, str(tmp_path / "node.toml")], log)
    reader = Child("reader", ["tail", "-f", str(log)], tmp_path / "read")
    successor.start()
    reader.start()
    wait_until(lambda: "started" in reader.output(), "both are running")
    node = SimpleNamespace(name="lb-2", folder=tmp_path, cwd=REPOSITORY, status=no_answer)
    node.kill = lambda: None
    kill(node)
    assert (successor.wait(), reader.terminate()) == (-signal.SIGKILL, -signal.SIGTERM)


def test_a_cause_explains_only_the_incidents_of_its_time_and_place() -> None:
    judge = Judge()
    judge.causes.append(Cause(NODE_KILLED, lambda it: it.node == "lb-2", 60, 70))
    judge.events += [(1, "a push"), (60, "a kill")]
    cut = Incident(Harm.FAILED, 50, 75, "lb-2", "failed")
    judge.undecided += [cut, replace(cut, at=59), replace(cut, since=71), replace(cut, node="lb-1")]
    judge.decide()
    assert [line.strip() for line in judge.report()] == [
        "00:59  VIOLATION at lb-2: failed",
        "nearby: 01:00  a kill",
        "01:15  VIOLATION at lb-2: failed",
        "01:15  VIOLATION at lb-1: failed",
        "nearby: 01:00  a kill",
    ]


@pytest.mark.parametrize("is_killed", [False, True])
def test_only_the_minority_of_a_running_node_explains_a_move_and_none_a_traceback(
    is_killed: bool, tmp_path: Path
) -> None:
    judge, log = Judge(), tmp_path / "log"
    if is_killed:
        judge.causes.append(Cause(NODE_KILLED, lambda it: it.harm is Harm.FAILED, 0))
    later = datetime.now(UTC) + timedelta(hours=1)
    line = {"event": "this node is in a minority", "level": "warning", "timestamp": str(later)}
    failure = line | {"event": "a task failed", "exception": "Traceback (most recent call last):"}
    log.write_text(f"{json.dumps(line)}\n{json.dumps(failure)}\n{failure['exception']}\n")
    LogReader("lb-2", log, judge).read()
    judge.undecided.append(Incident(Harm.MOVED, 0, 7_200, "lb-1", "moved"))
    assert [it.harm for it in judge.decide()] == [Harm.DEFECT] * 2 + [Harm.MOVED] * is_killed


@pytest.mark.parametrize("is_killed", [True, False])
@pytest.mark.parametrize("doubt", [Doubt.RESET, Doubt.ENDED])
def test_only_the_reset_of_a_killed_node_explains_a_cut_subscriber_elsewhere(
    tmp_path: Path, doubt: Doubt, is_killed: bool
) -> None:
    judge, log = Judge(), tmp_path / "log"
    if is_killed:
        judge.causes.append(Cause(NODE_KILLED, lambda it: it.node == "lb-3", -1))
    line = {"event": "disconnected", "level": "warning", "timestamp": str(datetime.now(UTC))}
    log.write_text(json.dumps(line | {"member": "lb-3", "reason": doubt.value}) + "\n")
    LogReader("lb-1", log, judge).read()
    judge.undecided.append(Incident(Harm.CUT, -9, judge.now(), "lb-1", "cut", "Redis"))
    assert (judge.decide() == []) == (is_killed and doubt is Doubt.RESET)


def test_sickness_explains_only_cuts_of_redis_clients_while_it_lasts(tmp_path: Path) -> None:
    judge, log = Judge(), tmp_path / "log"
    with log.open("w") as file:
        for hours, event in enumerate(("node gave up duties", "node took duties back"), start=1):
            at = str(datetime.now(UTC) + timedelta(hours=hours))
            line = {"event": event, "level": "info", "timestamp": at}
            print(json.dumps(line | {"member": "lb-2", "duties": "awaited, redis"}), file=file)
    LogReader("lb-2", log, judge).read()
    cut = Incident(Harm.CUT, 0, 9_000, "lb-2", "cut", "Redis")
    changes = {"since": 8_000, "protocol": "TCP", "node": "lb-1", "harm": Harm.WRONG_BYTES}
    others = [replace(cut, **{name: value}) for name, value in changes.items()]
    judge.undecided += [cut, *others]
    assert judge.decide() == others


@pytest.mark.parametrize(
    ("megabytes", "is_level"),
    [
        pytest.param(lambda minute: min(minute, 25), True, id="warming up"),
        pytest.param(lambda minute: minute % 7 * 5, True, id="rising and falling"),
        pytest.param(lambda minute: minute / 5, False, id="leaking"),
    ],
)
def test_only_lasting_growth_in_the_second_half_is_a_violation(
    megabytes: Callable[[float], float], is_level: bool
) -> None:
    history = [(at, {"memory, MB": 100 + megabytes(at / 60)}) for at in range(0, 3_600, 10)]
    assert (not list(growth(history, ["memory, MB"], end=3_600))) is is_level
