import contextlib
import errno
import json
import logging
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import structlog

from meshlb.logs import journald as journal
from meshlb.logs import log_output


@pytest.fixture(autouse=True)
def _logs_as_before() -> Iterator[None]:
    yield
    structlog.reset_defaults()


def test_logs_are_json_when_stderr_is_not_a_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    log_output.configure(level="info", form="auto")
    structlog.get_logger().warning("peer refused", peer="lb-2")
    captured = capsys.readouterr()
    assert captured.out == ""
    line = json.loads(captured.err)
    assert (line["event"], line["level"], line["peer"]) == ("peer refused", "warning", "lb-2")
    assert line["timestamp"].endswith("Z")


def test_repeated_accept_failures_for_lack_of_descriptors_are_one_line(
    capsys: pytest.CaptureFixture[str],
) -> None:
    log_output.configure(level="info", form="json")
    for _ in range(3):  # As `trio.serve_listeners` does.
        try:
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        except OSError:
            logging.getLogger("trio.serve_listeners").error("accept failed", exc_info=True)
    (line,) = map(json.loads, capsys.readouterr().err.splitlines())
    assert line["reason"] == "Too many open files"


def test_a_bug_that_many_clients_hit_is_logged_once_and_hides_no_other(
    capsys: pytest.CaptureFixture[str],
) -> None:
    log_output.configure(level="info", form="json")
    for error in [KeyError] * 100 + [TypeError]:
        try:
            raise error
        except error:
            structlog.get_logger().exception("internal error")
    lines = map(json.loads, capsys.readouterr().err.splitlines())
    assert [line["exception"].split()[-1] for line in lines] == ["KeyError", "TypeError"]


@pytest.mark.plants_bug
def test_a_failure_to_log_is_reported_and_not_raised(capsys: pytest.CaptureFixture[str]) -> None:
    class Unprintable:
        def __repr__(self) -> str:
            raise KeyError

    log_output.configure(level="info", form="json")
    structlog.get_logger().info("backend down", reason=Unprintable())
    lines = map(json.loads, capsys.readouterr().err.splitlines())
    assert {line["part"] for line in lines} == {"logging"}


def test_nothing_but_text_reaches_a_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    log_output.configure(level="info", form="text")
    evil = "\x1b]0;evil\x07"
    try:
        raise ValueError(evil)
    except ValueError:
        structlog.get_logger().exception(evil, backend=evil, reason=f"a field {evil}", more=[evil])
    told = capsys.readouterr().err
    assert "\x1b" not in told
    assert "\x07" not in told
    assert told.count("\\x1b]0;evil\\x07") == 5
    assert "reason='a field \\x1b]0;" in told


def test_a_line_begins_with_timestamp_level_and_event(capsys: pytest.CaptureFixture[str]) -> None:
    log_output.configure(level="info", form="json")
    structlog.get_logger().bind(node="lb-1").warning("backend is down", backend="s2")
    line = json.loads(capsys.readouterr().err)
    assert list(line) == ["timestamp", "level", "event", "node", "backend"]


def test_the_journal_gets_the_priority_of_each_line(tmp_path: Path) -> None:
    program = (
        "import structlog; from meshlb.logs import log_output;"
        "from meshlb.cli.exit_codes import print_error;"
        "log_output.configure(level='info', form='auto'); log = structlog.get_logger();"
        "log.info('up'); log.warning('down'); log.error('lost'); print_error('bad\\nmeshlb: worse')"
    )
    path = tmp_path / "journal"
    with path.open("wb") as stream:
        status = os.fstat(stream.fileno())
        for inode in (status.st_ino, status.st_ino + 1):
            environment = {**os.environ, "JOURNAL_STREAM": f"{status.st_dev}:{inode}"}
            command = [sys.executable, "-c", program]
            subprocess.run(command, stderr=stream, env=environment, check=True)
    lines = path.read_text().splitlines()
    assert [line[:3] for line in lines[:5]] == ["<6>", "<4>", "<3>", "<3>", "<3>"]
    assert [line[:1] for line in lines[5:]] == ["{", "{", "{", "m", "m"]


def test_each_line_of_a_text_has_its_priority() -> None:
    assert journal.with_priority("one\ntwo", "error") == "<3>one\n<3>two"


def test_an_exception_is_a_field_of_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    log_output.configure(level="info", form="json")
    try:
        raise ValueError("a bug")
    except ValueError:
        structlog.get_logger().exception("probe failed")
    (line,) = capsys.readouterr().err.splitlines()
    assert "ValueError: a bug" in json.loads(line)["exception"]


def test_events_below_the_level_are_not_logged(capsys: pytest.CaptureFixture[str]) -> None:
    log_output.configure(level="warning", form="text")
    structlog.get_logger().info("unimportant")
    structlog.get_logger().error("important")
    text = capsys.readouterr().err
    assert "unimportant" not in text
    assert "important" in text


@pytest.fixture
def pipe() -> Iterator[tuple[int, int]]:
    reading, writing = os.pipe()
    yield reading, writing
    for descriptor in (reading, writing):
        with contextlib.suppress(OSError):
            os.close(descriptor)


TALKS = """
import sys
import structlog
from meshlb.logs import log_output
log_output.make_stderr_non_blocking()
log_output.configure(level="info", form="json")
for number in range(int(sys.argv[1])):
    structlog.get_logger().info("a line", number=number, text="x" * 200)
print("went on", log_output.dropped(), flush=True)
sys.stdin.readline()
structlog.get_logger().info("one more")
raise ValueError("the end")
"""


def talk(lines: int, stderr: int) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, "-c", TALKS, str(lines)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=stderr,
    )


def test_an_unread_log_does_not_block_and_reports_dropped_lines_later(
    pipe: tuple[int, int],
) -> None:
    reading, writing = pipe
    lines = 3 * log_output.LINES_MAX
    child = talk(lines, writing)
    os.close(writing)
    assert child.stdout is not None
    went_on, dropped = child.stdout.readline().rsplit(maxsplit=1)
    assert went_on == b"went on"
    assert int(dropped) > 0

    with open(reading, "rb", closefd=False) as log:
        told = next(line for line in log if b"dropped lines of this log" in line)
        assert json.loads(told)["lines"] == int(dropped)
        child.communicate(b"\n")
        rest = log.read().decode().splitlines()
    assert json.loads(rest[0])["event"] == "one more"
    assert rest[1].startswith("Traceback")
    assert rest[-1] == "ValueError: the end", "the last lines arrive"


def test_a_process_whose_log_nobody_reads_ends(pipe: tuple[int, int]) -> None:
    _, writing = pipe
    child = talk(log_output.LINES_MAX, writing)
    child.communicate(b"\n", timeout=180)
    assert child.returncode == 1


@pytest.mark.parametrize("redirection", ["2>&-", "2>/dev/full"])
def test_a_closed_or_full_stderr_does_not_break_the_process(
    tmp_path: Path, redirection: str
) -> None:
    program = TALKS.replace("sys.stdin.readline()", "print(open(sys.argv[2], 'x').fileno())")
    command = f'exec "$0" -c "$1" 5 "$2" {redirection}'
    ended = subprocess.run(
        ["sh", "-c", command, sys.executable, program, str(tmp_path / "file")],
        stdout=subprocess.PIPE,
        check=False,
    )
    went_on, descriptor = ended.stdout.splitlines()
    assert went_on.startswith(b"went on")
    assert int(descriptor) > log_output.STDERR, "no file is taken for the log"


def test_a_process_can_end_although_nobody_reads_its_log() -> None:
    program = """
import os
from meshlb.logs.log_output import NonBlockingStderr
outlet = NonBlockingStderr(os.pipe()[1])
outlet.write("x" * (2 << 20) + "\\n")
outlet.drain()
os._exit(0)
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)
