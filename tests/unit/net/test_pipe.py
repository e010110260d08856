"""What goes from socket to socket through a pipe, and what is left of it."""

import errno
import fcntl
import os
import socket
from collections.abc import Iterator

import pytest

from meshlb.net.pipe import SPLICE_BYTES_MAX, Pipe
from meshlb.net.sockets.tcp import RESET_ON_CLOSE, connected_pair

LARGE = os.urandom(4 * SPLICE_BYTES_MAX)


@pytest.fixture
def pipe() -> Iterator[Pipe]:
    pipe = Pipe()
    yield pipe
    pipe.close()


class Path:
    """Two connections: what `sender` sends is at `source`; what goes to `target`, `reader` gets."""

    def __init__(self) -> None:
        self.sender, self.source = connected_pair()
        self.target, self.reader = connected_pair()

    def close(self) -> None:
        for sock in (self.sender, self.source, self.target, self.reader):
            sock.close()


@pytest.fixture
def path() -> Iterator[Path]:
    path = Path()
    yield path
    path.close()


def spliced(pipe: Pipe, path: Path) -> tuple[int, bytes]:
    return pipe.splice(path.source.fileno(), path.target.fileno())


def test_bytes_are_spliced_from_source_to_target_until_eof(pipe, path):
    with pytest.raises(BlockingIOError):
        spliced(pipe, path)
    path.sender.send(b"hello")
    path.sender.shutdown(socket.SHUT_WR)
    assert spliced(pipe, path) == (5, b"")
    assert path.reader.recv(10) == b"hello"
    assert spliced(pipe, path) == (0, b"")


def test_bytes_that_the_target_does_not_take_are_returned_in_order(pipe, path):
    path.target.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4_096)
    path.reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    sent = LARGE[: path.sender.send(LARGE)]
    taken, left = spliced(pipe, path)
    assert 0 < len(left) < taken <= SPLICE_BYTES_MAX
    assert left == sent[taken - len(left) : taken]
    assert sent.startswith(path.reader.recv(1 << 20))


def test_one_splice_moves_no_more_than_its_limit(pipe, path, monkeypatch):
    monkeypatch.setattr("meshlb.net.pipe.SPLICE_BYTES_MAX", 1_000)
    path.sender.send(bytes(1_500))
    assert [spliced(pipe, path) for _ in range(2)] == [(1_000, b""), (500, b"")]


def test_a_broken_target_accepts_nothing_and_leaves_nothing_in_the_pipe(pipe, path):
    path.sender.send(b"lost")
    reset(path.reader)
    assert spliced(pipe, path) == (4, b"lost")
    other = Path()
    other.sender.send(b"whole")
    assert spliced(pipe, other) == (5, b"")
    assert other.reader.recv(10) == b"whole"
    other.close()


def test_a_broken_source_is_an_error(pipe, path):
    reset(path.sender)
    with pytest.raises(OSError, match="reset by peer"):
        spliced(pipe, path)


def reset(sock: socket.socket) -> None:
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
    sock.close()


@pytest.mark.parametrize("refused", [1, 2], ids=["from the source", "to the target"])
@pytest.mark.parametrize("number", [errno.ENOSYS, errno.EPERM, errno.EINVAL])
def test_where_the_system_refuses_to_splice_no_byte_is_lost(
    pipe, path, monkeypatch, refused, number
):
    splice, calls = os.splice, 0

    def refuse(*arguments: int, flags: int) -> int:
        nonlocal calls
        calls += 1
        if calls == refused:
            raise OSError(number, os.strerror(number))
        return splice(*arguments, flags=flags)

    monkeypatch.setattr(os, "splice", refuse)
    path.sender.send(b"hello")
    try:
        taken, left = spliced(pipe, path)
        assert (taken, left) == (5, b"hello")
    except BlockingIOError:
        assert path.source.recv(10) == b"hello"
    assert not pipe.works


def test_a_pipe_takes_its_room_from_the_users_quota_only_when_it_is_used(pipe: Pipe, path: Path):
    assert fcntl.fcntl(pipe._write_fd, fcntl.F_GETPIPE_SZ) < SPLICE_BYTES_MAX
    with pytest.raises(BlockingIOError):
        spliced(pipe, path)
    assert fcntl.fcntl(pipe._write_fd, fcntl.F_GETPIPE_SZ) > SPLICE_BYTES_MAX
