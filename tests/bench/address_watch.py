"""Who watches floating addresses while something fails: clients, and a look into all kernels.

Owns what counts as an answer, as a time without one, and as two holders. Must not know what fails.
"""

import contextlib
import re
import selectors
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from meshlb.net.addresses.interfaces import Interfaces
from tests.descriptors import readable
from tests.peers.harness.network import Host

ASK_EVERY_S: Final = 0.1
ANSWER_S_MAX: Final = 0.5
"""Who has no answer by then has none."""

TURNS_S: Final = 0.5
"""Two machines *both answer* if one does so soon before and after the other: an address that moves
does not come back so soon."""

NEAR: Final = 50
"""More questions than two clients ask about an address in that time."""

REQUEST: Final = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
NAME: Final = re.compile(rb"https://([\w-]+)\.example")

POLL_INTERVAL_S: Final = 0.25
"""How often to ask the kernels at least; they say when an address comes or goes."""
RTMGRP_IPV4_IFADDR: Final = 0x10
EVENTS_BYTES: Final = 1 << 16


@dataclass(slots=True)
class Question:
    """What a client has asked, each time by a new connection."""

    address: str
    asked_at: float
    answered_at: float = 0.0
    name: str = ""
    """Of the machine that has answered; empty if none has in time."""


@contextmanager
def in_thread(run: Callable[[], None], ends: threading.Event) -> Iterator[None]:
    """Have a thread do `run`, which returns once `ends` is set: as it is at the end."""
    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        ends.set()
        thread.join()


class Client:
    """Asks each address ten times a second, whether the last question was answered or not."""

    def __init__(self, host: Host, addresses: Sequence[str]) -> None:
        self.host = host
        self.questions: list[Question] = []
        self._addresses = addresses
        self._ends = threading.Event()
        self._selector = selectors.DefaultSelector()
        self._open: dict[socket.socket, Question] = {}

    @contextmanager
    def asking(self) -> Iterator[None]:
        with in_thread(self._run, self._ends):
            yield

    def _run(self) -> None:
        with self.host.entered():
            next_at = time.monotonic()
            while not self._ends.is_set():
                now = time.monotonic()
                if now >= next_at:
                    next_at = max(next_at + ASK_EVERY_S, now)
                    self._give_up(now - ANSWER_S_MAX)
                    for address in self._addresses:
                        self._ask(address)
                for key, _ in self._selector.select(max(0.0, next_at - time.monotonic())):
                    assert isinstance(key.fileobj, socket.socket)
                    self._advance(key.fileobj, may_send=bool(key.events & selectors.EVENT_WRITE))
            self._give_up(time.monotonic())

    def _ask(self, address: str) -> None:
        sock = socket.socket()
        sock.setblocking(False)
        question = Question(address, time.monotonic())
        self.questions.append(question)
        self._open[sock] = question
        self._selector.register(sock, selectors.EVENT_WRITE)
        sock.connect_ex((address, 80))

    def _advance(self, sock: socket.socket, *, may_send: bool) -> None:
        with contextlib.suppress(OSError):
            if may_send:
                sock.sendall(REQUEST)
                self._selector.modify(sock, selectors.EVENT_READ)
                return
            if found := NAME.search(sock.recv(4_096)):
                question = self._open[sock]
                question.answered_at, question.name = time.monotonic(), found[1].decode()
        self._close(sock)

    def _give_up(self, asked_before: float) -> None:
        for sock in [s for s, question in self._open.items() if question.asked_at < asked_before]:
            self._close(sock)

    def _close(self, sock: socket.socket) -> None:
        self._selector.unregister(sock)
        del self._open[sock]
        sock.close()

    def is_served(self, *, for_s: float) -> bool:
        """Whether all that was asked for so long has been answered."""
        until = time.monotonic() - ANSWER_S_MAX
        recent = [q for q in self.questions[-1_000:] if until - for_s <= q.asked_at <= until]
        return bool(recent) and all(question.name for question in recent)


def silent_s(questions: Sequence[Question], since: float) -> float:
    """The longest time without an answer: from a question that had none to one that had."""
    longest = 0.0
    for address in {question.address for question in questions}:
        first_silent = None
        for question in questions:
            if question.address != address or question.asked_at < since:
                continue
            if not question.name:
                first_silent = first_silent or question.asked_at
            elif first_silent is not None:
                longest = max(longest, question.asked_at - first_silent)
                first_silent = None
    return longest


def both_answered(questions: Sequence[Question], since: float) -> list[str]:
    """The addresses at which two machines have answered in turns; see `TURNS_S`."""
    found = set()
    answered = [q for q in questions if q.name and q.asked_at >= since]
    answered.sort(key=lambda question: question.asked_at)
    for address in {question.address for question in answered}:
        own = [question for question in answered if question.address == address]
        for index, middle in enumerate(own):
            before = {
                q.name
                for q in own[max(0, index - NEAR) : index]
                if middle.asked_at - TURNS_S < q.answered_at < middle.asked_at
            }
            after = {
                q.name
                for q in own[index + 1 : index + NEAR]
                if middle.answered_at < q.asked_at < middle.answered_at + TURNS_S
            }
            if (before & after) - {middle.name}:
                found.add(address)
    return sorted(found)


@dataclass(slots=True)
class Double:
    """Two kernels had an address at the same time."""

    address: str
    began_at: float
    ended_at: float


class Kernels:
    """Looks into the kernels of all machines whenever one says that an address has moved."""

    def __init__(self, hosts: Sequence[Host], addresses: Sequence[str]) -> None:
        self._addresses = addresses
        self.doubles: list[Double] = []
        self._interfaces, self._events = [], []
        for host in hosts:
            with host.entered():  # The sockets stay there.
                interfaces = Interfaces()
                interfaces.addresses()
                events = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
            events.bind((0, RTMGRP_IPV4_IFADDR))
            events.setblocking(False)
            self._interfaces.append(interfaces)
            self._events.append(events)
        self.held: list[set[str]] = [set() for _ in hosts]
        """What each machine has."""
        self._ends = threading.Event()

    @contextmanager
    def watched(self) -> Iterator[None]:
        try:
            with in_thread(self._run, self._ends):
                yield
        finally:
            for each in (*self._interfaces, *self._events):
                each.close()

    def _run(self) -> None:
        going_on: dict[str, Double] = {}
        while not self._ends.is_set():
            for said in readable(self._events, POLL_INTERVAL_S):
                with contextlib.suppress(OSError):  # There was more to say than there is room.
                    said.recv(EVENTS_BYTES)
            # An address may move while one machine after the other is looked at.
            before, self.held = self._read(), self._read()
            now = time.monotonic()
            for address in self._addresses:
                steady = [address in a & b for a, b in zip(before, self.held, strict=True)]
                if sum(steady) < 2:
                    going_on.pop(address, None)
                elif address in going_on:
                    going_on[address].ended_at = now
                else:
                    going_on[address] = Double(address, now, now)
                    self.doubles.append(going_on[address])

    def _read(self) -> list[set[str]]:
        return [
            {str(each.address.ip) for each in interfaces.addresses()}.intersection(self._addresses)
            for interfaces in self._interfaces
        ]
