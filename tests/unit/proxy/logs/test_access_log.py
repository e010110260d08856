"""What becomes of the lines of an access log where its file cannot take them."""

import errno
import json
import os
import re
import select
import socket
import stat
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
import trio
from structlog.testing import capture_logs

from meshlb.config import parse
from meshlb.config.schema import ListenerSettings, Settings
from meshlb.config.values.log_destinations import LOG_DESTINATION
from meshlb.counters import ProxyCounters
from meshlb.errors import ConfigError
from meshlb.monitoring.rules.access_logs import access_log_findings
from meshlb.proxy.logs import access_log
from meshlb.proxy.logs.access_log import GAP_S_MAX, AccessLog, AccessLogs, check_log_files
from tests.runtime.proxy.rig import eventually
from tests.unit.config.samples import MINIMAL


class LogOnDisk:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.counters = ProxyCounters()
        self.log = AccessLog(path, self.counters)

    def write(self, *numbers: int) -> None:
        for number in numbers:
            self.log.note(b'{"n": %d, "status": 200}\n' % number)
        self.log.write(self.log.take_batch())

    def numbers(self) -> list[int]:
        return [json.loads(line)["n"] for line in self.path.read_text().splitlines()]


@pytest.fixture
def scene(tmp_path: Path) -> LogOnDisk:
    return LogOnDisk(tmp_path / "access.log")


def test_the_log_file_is_recreated_after_rotation(scene):
    scene.write(1, 2)
    scene.path.rename(scene.path.with_suffix(".1"))
    scene.write(3)
    assert scene.numbers() == [3]
    assert stat.S_IMODE(scene.path.stat().st_mode) & ~0o640 == 0


def test_lines_that_are_formatted_later_keep_their_order(scene):
    scene.log.note_later(bytes, b'{"n": 1}\n')
    assert scene.log.pending_count == 1
    scene.write(2)
    scene.log.note_later(bytes, b'{"n": 3}\n')
    scene.write()
    assert scene.numbers() == [1, 2, 3]


def test_lost_lines_are_counted_and_the_failure_is_logged_once(scene):
    scene.path.mkdir()
    with capture_logs() as said:
        scene.write(1, 2)
        scene.write(3)
        scene.path.rmdir()
        scene.write(4)
        scene.write(5)
    assert scene.counters.access_lines_lost == 3
    assert [entry["event"] for entry in said] == [
        "cannot write an access log; dropping its lines",
        "writing an access log works again",
    ]
    assert scene.numbers() == [4, 5]


def test_a_disk_that_is_full_within_a_line_spoils_that_line_alone(scene, monkeypatch):
    write, space = os.write, 10

    def write_some(descriptor: int, batch: bytes) -> int:
        nonlocal space
        if not space:
            raise OSError(errno.ENOSPC, "No space left on device")
        written = write(descriptor, batch[:space])
        space -= written
        return written

    monkeypatch.setattr(access_log.os, "write", write_some)
    scene.write(1)
    space = 1_000
    scene.write(2)
    torn, whole = scene.path.read_text().splitlines()
    assert len(torn) == 10
    assert json.loads(whole)["n"] == 2


def test_a_pipe_without_a_reader_drops_the_line_without_blocking(scene):
    os.mkfifo(scene.path)
    scene.write(1)
    assert scene.counters.access_lines_lost == 1


def test_a_transient_open_error_does_not_prevent_startup(scene, monkeypatch):
    """Whoever reads the pipe may start later, and room may come back."""
    listener = ListenerSettings.model_construct(name="web", access_log=scene.path)
    os.mkfifo(scene.path)
    check_log_files([listener])
    scene.path.unlink()
    for number in (errno.ENOSPC, errno.EDQUOT):
        monkeypatch.setattr(access_log.os, "open", failing(number))
        check_log_files([listener])
    monkeypatch.setattr(access_log.os, "open", failing(errno.EACCES))
    with pytest.raises(ConfigError):
        check_log_files([listener])


def failing(number: int) -> Callable[..., int]:
    def fail(*_: object) -> int:
        raise OSError(number, os.strerror(number))

    return fail


def test_the_lines_that_wait_are_bounded(scene, monkeypatch):
    monkeypatch.setattr(access_log, "LINES_MAX", 2)
    scene.write(1, 2, 3)
    assert scene.numbers() == [1, 2]
    assert scene.counters.access_lines_lost == scene.counters.access_lines_over_limit == 1


def test_a_slow_reader_gets_every_line_whole_and_in_order(scene, monkeypatch):
    monkeypatch.setattr(access_log, "BATCH_S_MAX", 0.01)
    os.mkfifo(scene.path)
    lines = [b"%d %b\n" % (number, b"x" * (number * 37 % 9_000)) for number in range(200)]
    got = b""
    with open(os.open(scene.path, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        scene.log.write(lines)
        assert scene.log.pending_count, "the pipe has room for all lines, so nothing is tested"
        while scene.log.pending_count:
            got += reader.read() or b""
            scene.log.write([])
        got += reader.read() or b""
    assert got.splitlines(keepends=True) == lines
    assert scene.counters.access_lines_lost == 0


@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_UNIX])
def test_a_syslog_server_gets_a_message_for_each_line(tmp_path, family):
    with socket.socket(family, socket.SOCK_DGRAM) as server:
        server.settimeout(60)
        if family == socket.AF_UNIX:
            server.bind(str(tmp_path / "s"))
            address, host = f"unix:{tmp_path / 's'}", ""
        else:
            server.bind(("127.0.0.1", 0))
            address, host = f"127.0.0.1:{server.getsockname()[1]}", socket.gethostname() + " "
        syslog = LOG_DESTINATION.read(f"syslog:server={address},facility=local0,tag=lb", tmp_path)
        log = AccessLog(syslog, ProxyCounters())
        log.write([b"one\n", b"x" * 100_000 + b"\n"])
        first, second = server.recv(1 << 17), server.recv(1 << 17)
    assert re.fullmatch(rf"<134>\w{{3}} [ \d]\d \d\d:\d\d:\d\d {host}lb: one", first.decode())
    assert len(second) == access_log.SYSLOG_BYTES_MAX


def test_lines_for_a_syslog_server_that_is_not_running_are_counted(tmp_path):
    syslog = LOG_DESTINATION.read(f"syslog:server=unix:{tmp_path}/s", tmp_path)
    check_log_files([ListenerSettings.model_construct(name="web", access_log=syslog)])
    counters = ProxyCounters()
    AccessLog(syslog, counters).write([b"one\n"])
    assert counters.access_lines_lost == 1


def test_a_syslog_server_with_a_small_buffer_gets_pauses_to_read_in(tmp_path):
    got = []

    def read(pause_s: float) -> None:
        with suppress(BlockingIOError):
            while True:
                got.append(server.recv(1_024))

    with socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as server:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16_384)
        server.bind(("127.0.0.1", 0))
        syslog = LOG_DESTINATION.read(f"127.0.0.1:{server.getsockname()[1]}", tmp_path)
        log = AccessLog(syslog, ProxyCounters())
        log.write([b"x" * 500 + b"\n"] * 80, pause=read)
        read(0.0)
    assert len(got) + log.pending_count == 80


def test_a_few_lines_for_syslog_are_not_spread_over_a_long_time(tmp_path):
    pauses: list[float] = []
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 0))
        syslog = LOG_DESTINATION.read(f"127.0.0.1:{server.getsockname()[1]}", tmp_path)
        AccessLog(syslog, ProxyCounters()).write([b"one\n", b"two\n"], pause=pauses.append)
    assert sum(pauses) <= GAP_S_MAX


def test_a_syslog_server_that_never_reads_does_not_block_the_log(tmp_path):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as server:
        server.bind(str(tmp_path / "s"))
        syslog = LOG_DESTINATION.read(f"syslog:server=unix:{tmp_path}/s", tmp_path)
        log = AccessLog(syslog, counters := ProxyCounters())
        log.write([b"x" * 500 + b"\n"] * 5_000)
    assert log.pending_count + counters.access_lines_lost > 0


async def test_a_destination_that_hangs_delays_no_other_log(tmp_path, monkeypatch):
    monkeypatch.setattr(access_log, "WRITE_EVERY_S", 0.01)
    hanging, healthy = tmp_path / "hanging.log", tmp_path / "healthy.log"
    is_back, real_open, waiting_threads = threading.Event(), os.open, []

    def open_slowly(path, *args, **kwargs):
        if path == hanging:
            waiting_threads.append(threading.current_thread())
            is_back.wait()
        return real_open(path, *args, **kwargs)

    async def until_written(path: Path, text: str) -> None:
        await eventually(lambda: path.exists() and path.read_text() == text)

    monkeypatch.setattr(os, "open", open_slowly)
    logs = AccessLogs(ProxyCounters(), lambda: None)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(logs.run)
        try:
            for text in ("1\n", "1\n2\n", "1\n2\n3\n"):
                for path in (hanging, healthy):
                    logs.log_for(path).note(text[-2:].encode())
                await until_written(healthy, text)
            assert len(waiting_threads) <= 1
        finally:
            is_back.set()
        await until_written(hanging, text)
        nursery.cancel_scope.cancel()


def settings_with(log: Path, folder: Path) -> Settings:
    text = MINIMAL.replace("[[listener]]\n", f'[[listener]]\naccess_log = "{log}"\n')
    return parse(text, directory=folder)


def test_the_reader_of_a_named_pipe_sees_no_end_until_the_log_is_removed(tmp_path):
    os.mkfifo(pipe := tmp_path / "pipe")
    logs, settings = AccessLogs(ProxyCounters(), lambda: None), settings_with(pipe, tmp_path)
    with open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb", buffering=0) as reader:
        poll = select.poll()
        poll.register(reader)
        check_log_files(settings.listeners)
        assert poll.poll(0) == [], "the check has hung up on the reader"
        logs.hold_pipes(settings)
        assert reader.read(99) is None  # This is not the end of the input, which would be b"".
        logs.log_for(pipe).write([b"one\n"])
        assert (reader.read(99), reader.read(99)) == (b"one\n", None)
        logs.release_other_pipes(settings_with(tmp_path / "file", tmp_path))
        assert reader.read(99) == b""


def test_an_unwritable_log_is_a_finding_with_its_cause_and_no_reached_limit(scene, tmp_path):
    def findings(log: Path = scene.path) -> list[str]:
        scene.log.report_failure()
        failing = scene.counters.failing_access_logs
        return [
            each.sentence for each in access_log_findings(settings_with(log, tmp_path), failing)
        ]

    scene.path.mkdir()
    scene.write(1)
    (sentence,) = findings()
    assert f"{scene.path} cannot be written" in sentence
    assert "a directory" in sentence
    assert scene.counters.access_lines_over_limit == 0
    assert findings(tmp_path / "another") == []
    scene.path.rmdir()
    scene.write(2)
    assert findings() == []
