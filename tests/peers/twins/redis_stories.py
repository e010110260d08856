"""The stories of Redis clients. They share a node, so keys and scripts contain their names."""

import asyncio
import hashlib

from tests.peers.twins.http1 import Streams
from tests.peers.twins.visit import Visit


class _Connection:
    def __init__(self, visit: Visit, streams: Streams) -> None:
        self._visit = visit
        self._reader, self._writer = streams

    @classmethod
    async def open(cls, visit: Visit) -> _Connection:
        return cls(visit, await visit.wait("the client connects", visit.connect()))

    async def send(self, *words: str) -> None:
        command = f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)
        self._writer.write(command[: len(command) // 2].encode())
        await self._visit.hold(f"half of {words[0]}", chance=0.1)
        self._writer.write(command[len(command) // 2 :].encode())

    async def expect(self, step: str, expected: object) -> None:
        self._visit.expect(step, await self._visit.see(step, _reply(self._reader)), expected)

    async def ask(self, *words: str, gets: object) -> None:
        await self.send(*words)
        await self.expect(f"the reply to {words[0]}", gets)
        await self._visit.hold(f"after {words[0]}")


async def _reply(reader: asyncio.StreamReader) -> object:
    line = (await reader.readuntil(b"\r\n")).decode().rstrip()
    match line[0], line[1:]:
        case "*" | "$", "-1":
            return None
        case "*", count:
            return [await _reply(reader) for _ in range(int(count))]
        case "$", size:
            return (await reader.readexactly(int(size) + 2))[:-2].decode()
        case ":", number:
            return int(number)
    return line


async def run_script(visit: Visit) -> None:
    client = await _Connection.open(visit)
    script = f"return redis.call('incr', KEYS[1]) -- {visit.name}"
    digest = hashlib.sha1(script.encode()).hexdigest()
    if visit.chance.random() < 0.5:
        await client.ask("SCRIPT", "LOAD", script, gets=digest)
        await client.ask("EVALSHA", digest, "1", visit.name, gets=1)
    else:
        await client.ask("EVAL", script, "1", visit.name, gets=1)
    await visit.hold("a script is loaded", chance=0.6)
    await client.ask("MULTI", gets="+OK")
    await client.ask("EVALSHA", digest, "1", visit.name, gets="+QUEUED")
    await client.ask("EXEC", gets=[2])


async def watch_key(visit: Visit) -> None:
    client, other = await _Connection.open(visit), await _Connection.open(visit)
    await client.ask("CLIENT", "SETNAME", "shop", gets="+OK")
    await client.ask("WATCH", visit.name, gets="+OK")
    if is_changed := visit.chance.random() < 0.5:
        await other.ask("SET", visit.name, "theirs", gets="+OK")
    await client.ask("MULTI", gets="+OK")
    await client.ask("SET", visit.name, "ours", gets="+QUEUED")
    await client.ask("EXEC", gets=None if is_changed else ["+OK"])
    await client.ask("CLIENT", "GETNAME", gets="shop")


async def wait_for_job(visit: Visit) -> None:
    worker, producer = await _Connection.open(visit), await _Connection.open(visit)
    for client in (worker, producer):
        await client.ask("SELECT", "3", gets="+OK")
    await worker.send("BLPOP", visit.name, "0")
    await visit.hold("blocked in BLPOP", chance=0.8)
    await producer.send("RPUSH", visit.name, "job")
    await producer.expect("the reply to RPUSH", 1)
    await worker.expect("the reply to BLPOP", [visit.name, "job"])


async def subscribe(visit: Visit) -> None:
    subscriber, publisher = await _Connection.open(visit), await _Connection.open(visit)
    await subscriber.ask("SUBSCRIBE", visit.name, gets=["subscribe", visit.name, 1])
    for news in ("first", "second"):
        await publisher.ask("PUBLISH", visit.name, news, gets=1)
        await subscriber.expect("the subscriber gets a message", ["message", visit.name, news])


REDIS_STORIES = {
    "a script": run_script,
    "a watched key": watch_key,
    "a blocked worker": wait_for_job,
    "a subscriber": subscribe,
}
