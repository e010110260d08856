"""A group of servers that learn who joins, leaves or dies, and get each message once, in one order.

It needs redis-py, and `mode = "strict"` at the nodes; see docs/groups.md. As a program, it sends
each line of its input, prints each event, and leaves at the end of the input:

    python group.py GROUP NAME URL...

A group has these keys, each behind `group:GROUP:`:

    log           a stream of all events, with the consecutive ids 1-0, 1-1, ...
    members       a hash from each member to the id of the event with which it joined
    alive:MEMBER  a key that expires unless the member renews it
    epoch         a random value, which shows whether the keys were deleted and made again

A command without a reply may have taken effect. So the log can have an event twice, and readers
skip the repetition. That keeps a send to one XADD, which is much cheaper than a transaction.
"""

import json
import logging
import secrets
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from redis import Redis, exceptions
from redis.backoff import NoBackoff
from redis.retry import Retry

HEARTBEAT_S = 1
TIMEOUT_S = 3
SCRIPT_TIMEOUT_S = 15
"""A script competes with all senders for the log, and an early retry would compete with it too."""
LEASE_S = 8
"""A member is dead after this long without a heartbeat. That leaves time to try another node."""

PRELUDE = """
local log, members, alive = unpack(KEYS)
local member = ARGV[1]
local function announce(kind)
    local list = table.concat(redis.call('HKEYS', members), '\\n')
    return redis.call('XADD', log, '1-*', 'kind', kind, 'member', member, 'members', list)
end
"""
JOIN = """
redis.call('SET', alive, '', 'EX', ARGV[2])
if redis.call('HSETNX', members, member, '') == 1 then
    redis.call('HSET', members, member, announce('joined'))
end
return redis.call('HGET', members, member)
"""
LEAVE = """
redis.call('DEL', alive)
redis.call('HDEL', members, member)
announce('left')
"""
DECLARE_DEAD = """
if redis.call('EXISTS', alive) == 0 and redis.call('HDEL', members, member) == 1 then
    announce('died')
end
"""


class Event(NamedTuple):
    """A message, or a change of the members."""

    kind: str
    """`message`, `joined`, `left` or `died`."""
    member: str
    text: str
    """The message; empty for the other kinds."""
    members: list[str]
    """The group's members after this event."""


class MissedEventsError(Exception):
    """The log was trimmed or deleted too early. Leave, join again, and reload your state."""


def is_temporary(error: exceptions.RedisError) -> bool:
    """Return whether the same command may succeed later, or at another node."""
    if isinstance(error, exceptions.AuthenticationError):
        return False  # redis-py counts a wrong password as a ConnectionError.
    kinds = (exceptions.ConnectionError, exceptions.TimeoutError, exceptions.TryAgainError)
    codes = ("TRYAGAIN", "NOREPLICAS", "BUSY", "MISCONF")  # redis-py 5 has no class for these.
    return isinstance(error, kinds) or str(error).startswith(codes)


def connect(url: str, timeout_s: int) -> Redis:
    """Return a client that leaves retries to its caller."""
    return Redis.from_url(
        url,
        protocol=2,
        decode_responses=True,
        socket_timeout=timeout_s,
        socket_connect_timeout=TIMEOUT_S,
        retry=Retry(NoBackoff(), 0),
    )


class Nodes:
    """Sends commands to one node, and moves on if that node fails or is in a minority."""

    def __init__(self, urls: Sequence[str]) -> None:
        self._clients = [connect(url, TIMEOUT_S) for url in urls]
        self._script_clients = [connect(url, SCRIPT_TIMEOUT_S) for url in urls]
        self._current = 0

    def call(self, *command: str | int) -> Any:
        """Repeat the command until a node answers it, however long that takes."""
        clients = self._script_clients if command[0] == "EVAL" else self._clients
        while True:
            index = self._current
            try:
                return clients[index].execute_command(*command)
            except exceptions.RedisError as error:
                if not is_temporary(error):
                    raise
                logging.warning("trying the next node: %s", error)
                self._current = (index + 1) % len(clients)
                time.sleep(0.2)


def position_of(entry_id: str) -> int:
    """Return 17 for the id `1-17`."""
    return int(entry_id.removeprefix("1-"))


class Member:
    """Joins `group`, whose log keeps at least the last `history` entries for slow members."""

    def __init__(self, nodes: Nodes, group: str, name: str, *, history: int = 10_000) -> None:
        if not name.isprintable():
            raise ValueError(f"expected a name without control characters, found {name!r}")
        # A server that restarts is a new member, because it numbers its messages from 1 again.
        self.id = f"{name}#{secrets.token_hex(4)}"
        self._nodes = nodes
        self._prefix = f"group:{group}:"
        self._log = self._prefix + "log"
        self._history = history
        self._sent = 0
        self._sending = threading.Lock()
        self._leaving = threading.Event()
        self._position = -1
        self._members: list[str] = []
        self._last_numbers: dict[str, int] = {}
        nodes.call("SET", self._prefix + "epoch", self.id, "NX")
        self._epoch = nodes.call("GET", self._prefix + "epoch")
        self._is_log_deleted = False
        self._joined_at = position_of(self._run(JOIN, self.id))
        # These are two threads, so that a slow `DECLARE_DEAD` cannot delay the heartbeat.
        self._threads = [
            threading.Thread(target=self._repeat, args=(task,), daemon=True)
            for task in (self._renew_lease, self._find_dead_members)
        ]
        for thread in self._threads:
            thread.start()

    def send(self, text: str) -> None:
        """Send a message to all members, this one included; return once it is confirmed."""
        with self._sending:
            self._sent += 1
            entry = ("kind", "message", "member", self.id, "number", self._sent, "text", text)
            self._nodes.call("XADD", self._log, "MAXLEN", "~", self._history, "1-*", *entry)

    def leave(self) -> None:
        """Leave the group, which also ends `events`."""
        self._leaving.set()
        for thread in self._threads:
            thread.join()
        self._run(LEAVE, self.id)

    def events(self) -> Iterator[Event]:
        """Yield every event from this member's `joined` until it has left, to one reader."""
        for entry in self._read_log():
            # Entries from before the join are read too, because later ones may repeat them.
            if self._apply(entry) and self._position >= self._joined_at:
                text = entry.get("text", "")
                yield Event(entry["kind"], entry["member"], text, list(self._members))
            if entry["kind"] == "left" and entry["member"] == self.id:
                return

    def _read_log(self) -> Iterator[dict[str, str]]:
        while True:
            after = f"1-{self._position}" if self._position >= 0 else "0"
            reply = self._nodes.call(
                "XREAD", "COUNT", 100, "BLOCK", 1000, "STREAMS", self._log, after
            )
            if self._is_log_deleted:
                raise MissedEventsError("the group's keys were deleted, as by FLUSHDB")
            for entry_id, entry in reply[0][1] if reply else ():
                needed = max(self._position + 1, self._joined_at)
                if position_of(entry_id) > needed:
                    raise MissedEventsError(f"expected entry 1-{needed}, found {entry_id}")
                self._position = position_of(entry_id)
                yield entry

    def _apply(self, entry: dict[str, str]) -> bool:
        """Update the state that an entry changes; return False if it repeats an earlier entry."""
        if entry["kind"] != "message":
            before = self._members
            self._members = sorted(entry["members"].splitlines())
            return self._members != before
        if int(entry["number"]) <= self._last_numbers.get(entry["member"], 0):
            return False
        self._last_numbers[entry["member"]] = int(entry["number"])
        return True

    def _repeat(self, task: Callable[[], None]) -> None:
        while not self._leaving.wait(HEARTBEAT_S):
            try:
                task()
            except exceptions.RedisError as error:  # A full store, for example, may recover.
                logging.warning("%s failed: %s", task.__name__, error)

    def _renew_lease(self) -> None:
        if self._nodes.call("EXPIRE", f"{self._prefix}alive:{self.id}", LEASE_S):
            return
        if self._nodes.call("GET", self._prefix + "epoch") == self._epoch:
            self._run(JOIN, self.id)  # This member was cut off for too long.
        else:
            self._is_log_deleted = True

    def _find_dead_members(self) -> None:
        """Look for expired keys. Keyspace events would be faster, but a subscriber can miss one."""
        for member in self._nodes.call("HKEYS", self._prefix + "members"):
            if not self._nodes.call("EXISTS", f"{self._prefix}alive:{member}"):
                self._run(DECLARE_DEAD, member)

    def _run(self, script: str, member: str) -> Any:
        keys = (self._log, self._prefix + "members", f"{self._prefix}alive:{member}")
        return self._nodes.call("EVAL", PRELUDE + script, len(keys), *keys, member, LEASE_S)


def main() -> None:
    """Chat with the group."""
    if len(sys.argv) < 4:
        sys.exit("usage: group.py GROUP NAME URL...")
    group, name, *urls = sys.argv[1:]
    member = Member(Nodes(urls), group, name)

    def send_input() -> None:
        try:
            for line in sys.stdin:
                member.send(line.removesuffix("\n"))
        finally:
            member.leave()

    threading.Thread(target=send_input, daemon=True).start()
    for event in member.events():
        print(json.dumps(event._asdict()), flush=True)


if __name__ == "__main__":
    main()
