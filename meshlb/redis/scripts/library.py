"""A node's cache of the Lua scripts that clients have sent, by their hashes, for EVALSHA."""

from collections.abc import Iterable
from hashlib import sha1
from typing import Final, NamedTuple

from meshlb.errors import RedisLimit
from meshlb.redis.keys.changes import CommandError

SCRIPT_BYTES_MAX: Final = 256 * 1024
"""The longest script; a longer one is refused. The scripts of job queues have some 20 KiB."""

SCRIPTS_MAX: Final = 500
"""The most scripts in the cache.

Beyond this limit or `TEXTS_BYTES_MAX`, the least recently used scripts are dropped. Those from
SCRIPT LOAD are dropped last, because not all clients send them again.
"""

TEXTS_BYTES_MAX: Final = 32 * 1024 * 1024
"""The limit for the total size of the cached scripts."""

FLAGS: Final = {"no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"}
"""The flags that a script may declare in its shebang line. Only `no-writes` has an effect."""


class Script(NamedTuple):
    """A client's script."""

    name: bytes
    """The SHA-1 hash of the script's text, in hexadecimal digits."""
    text: bytes
    is_read_only: bool = False
    """Whether the script has declared that it changes nothing."""


def script_of(text: bytes) -> Script:
    """Return the script with that text.

    Raises:
        CommandError: it is too long, or its first line is malformed.
    """
    if len(text) > SCRIPT_BYTES_MAX:
        raise CommandError(
            f"ERR a script may have at most {SCRIPT_BYTES_MAX:,} bytes",
            limit=RedisLimit.SCRIPT_TEXT,
        )
    name = sha1(text, usedforsecurity=False).hexdigest().encode()
    return Script(name, text, "no-writes" in _flags(text))


class ScriptCache:
    """The cached scripts, by their hashes.

    Attributes:
        using_undeclared_keys: the hashes of the scripts that have used keys which were not in their
            KEYS. These scripts run as transactions.
        slow: the hashes of the scripts whose last run took too long for the callback that computes
            a key's new value, where it blocks the event loop. These scripts start in a task.
    """

    def __init__(self) -> None:
        self._scripts: dict[bytes, Script] = {}
        """The scripts by their hashes; the least recently used one comes first."""
        self._from_script_load: set[bytes] = set()
        """The hashes of the scripts that came from SCRIPT LOAD."""
        self._size_bytes = 0
        self.using_undeclared_keys: set[bytes] = set()
        self.slow: set[bytes] = set()

    def add(self, script: Script, *, from_script_load: bool = False) -> None:
        """Cache `script` as the most recently used one, and evict others if the cache is full."""
        if self._scripts.pop(script.name, None) is None:
            self._size_bytes += len(script.text)
        self._scripts[script.name] = script
        if from_script_load:
            self._from_script_load.add(script.name)
        while len(self._scripts) > SCRIPTS_MAX or self._size_bytes > TEXTS_BYTES_MAX:
            self._evict_one(keep=script.name)

    def get(self, name: bytes) -> Script:
        """Return the script with the hash `name`, and mark it as the most recently used one.

        Raises:
            CommandError: the script is not cached (NOSCRIPT).
        """
        name = name.lower()
        script = self._scripts.pop(name, None)
        if script is None:
            raise CommandError("NOSCRIPT No matching script. Please use EVAL.")
        self._scripts[name] = script
        return script

    def __contains__(self, name: bytes) -> bool:
        return name.lower() in self._scripts

    def __len__(self) -> int:
        return len(self._scripts)

    def state(self) -> list[tuple[bytes, bool]]:
        """Return the cache's content, which an upgrade hands to the new process.

        Each item is (a script's text, whether it came from SCRIPT LOAD). The least recently used
        script comes first.
        """
        return [
            (script.text, name in self._from_script_load) for name, script in self._scripts.items()
        ]

    def restore(self, state: Iterable[tuple[bytes, bool]]) -> None:
        """Cache the scripts that the method `state` has returned, here or in another process."""
        for text, from_script_load in state:
            self.add(script_of(text), from_script_load=from_script_load)

    def clear(self) -> None:
        """Drop all scripts."""
        self._scripts.clear()
        self._from_script_load.clear()
        self.using_undeclared_keys.clear()
        self.slow.clear()
        self._size_bytes = 0

    def reject(self, name: bytes) -> None:
        """Drop a script that EVAL has cached, but that does not compile.

        A script from SCRIPT LOAD stays, because that command has compiled it before caching it.
        """
        if name in self._scripts and name not in self._from_script_load:
            self._forget(name)

    def _evict_one(self, *, keep: bytes) -> None:
        """Drop the least recently used script, preferring one that is not from SCRIPT LOAD."""
        candidates = (
            name for name in self._scripts if name not in self._from_script_load and name != keep
        )
        self._forget(next(candidates, None) or next(iter(self._scripts)))

    def _forget(self, name: bytes) -> None:
        self._size_bytes -= len(self._scripts.pop(name).text)
        self._from_script_load.discard(name)
        # Filter the whole sets: a script that was still running when it was dropped may have been
        # added to them afterwards.
        self.using_undeclared_keys = {
            script_hash
            for script_hash in self.using_undeclared_keys
            if script_hash in self._scripts
        }
        self.slow = {script_hash for script_hash in self.slow if script_hash in self._scripts}


def _flags(text: bytes) -> set[str]:
    """Return the flags that the first line declares, such as `#!lua flags=no-writes`."""
    if not text.startswith(b"#!"):
        return set()
    line, newline, _ = text.partition(b"\n")
    if not newline:
        raise CommandError("ERR Invalid script shebang")
    engine, *options = line.decode(errors="replace").split() or [""]
    if engine != "#!lua":
        raise CommandError(f"ERR Unexpected engine in script shebang: {engine}")
    flags: set[str] = set()
    for option in options:
        name, _, value = option.partition("=")
        if name != "flags":
            raise CommandError(f"ERR Unknown lua shebang option: {option}")
        flags.update(filter(None, value.split(",")))
    if unknown := sorted(flags - FLAGS):
        raise CommandError(f"ERR Unexpected flag in script shebang: {unknown[0]}")
    return flags
