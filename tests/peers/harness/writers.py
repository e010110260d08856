"""Redis clients that store numbers while something is done to the servers, and what was confirmed.

An attempt that gets no answer may take effect later or never, so its writer uses other keys from
then on. What is left in `confirmed` must be found afterwards.
"""

import itertools
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from redis import Redis, RedisError
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.peers.harness.child import PATIENCE_S, wait_until

WRITERS = 8
KEYS_OF_A_WRITER = 50
ANSWER_S_MAX = 60.0
RETRY_S = 0.01
PAUSE_S = 0.05
"""Between two writes while nobody waits for them: servers that start need the CPU as well."""

MORE = 100
"""So many come without a pause once there are enough: something is under way at what follows."""


def redis_client(
    host: str, port: int, *, answer_s_max: float = ANSWER_S_MAX, **more: object
) -> Redis:
    """A client that tries nothing again by itself."""
    return Redis(
        host=host,
        port=port,
        socket_timeout=answer_s_max,
        retry=Retry(NoBackoff(), 0),
        decode_responses=True,
        **more,
    )


class Writers:
    """`find(attempt)` gives a writer the client for its next attempt, after `attempt` failures."""

    def __init__(self, find: Callable[[int], Redis], *, pause_s: float = PAUSE_S) -> None:
        self.confirmed: dict[str, int] = {}
        self.written = 0
        self._wanted = 0
        self._find = find
        self._pause_s = pause_s
        self._is_over = threading.Event()

    @contextmanager
    def at_work(self) -> Iterator[None]:
        """They write while the block runs."""
        self._is_over.clear()
        threads = [
            threading.Thread(target=self._write, args=(number,), daemon=True)
            for number in range(WRITERS)
        ]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            self._is_over.set()
            for thread in threads:
                thread.join(PATIENCE_S)

    def wait_for_more(self, count: int = 200) -> None:
        """Wait until so many more writes are confirmed."""
        enough = self.written + count
        self._wanted = enough + MORE
        wait_until(lambda: self.written >= enough, "the writers go on")

    def lost(self, redis: Redis) -> list[str]:
        """Keys that do not hold what was confirmed last."""
        return [key for key, value in self.confirmed.items() if redis.get(key) != str(value)]

    def _write(self, number: int) -> None:
        """Write as long as others do; `number` tells the writers apart."""
        life, failures = f"{time.time_ns():x}", 0
        redis = self._find(number)
        for count in itertools.count():
            if self._is_over.is_set():
                return
            key = f"session:{life}:{number}:{failures}:{count % KEYS_OF_A_WRITER}"
            try:
                redis.set(key, count, ex=3600)
            except RedisError, OSError:
                self.confirmed.pop(key, None)
                failures += 1
                time.sleep(RETRY_S)
                redis = self._find(number + failures)
            else:
                self.confirmed[key] = count
                self.written += 1
                if self.written >= self._wanted:
                    time.sleep(self._pause_s)
