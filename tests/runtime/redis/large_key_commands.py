"""Draws commands on large keys of every type; half of them are from outside the type's family.

Each reply has a defined order, so that it can be compared with that of Redis byte by byte.
"""

import random
from typing import NamedTuple

Words = list[str]

TYPES = {"h": "hash", "s": "set", "z": "zset", "l": "list", "x": "stream"}
"""The type for which a key is meant, by its first letter. A rename may give it another one."""

KEYS = [f"{letter}{number}" for letter in TYPES for number in (1, 2)]

STEP_S = 600
"""Lifetimes are multiples of this, and so is the time that passes between commands."""

RUN_ALL = """
local replies, at = {}, 1
while at <= #ARGV do
    local last = at + tonumber(ARGV[at])
    replies[#replies + 1] = redis.pcall(unpack(ARGV, at + 1, last))
    at = last + 1
end
return replies
"""
"""Runs the commands in its arguments, each of which begins with its number of words."""


class Drawn(NamedTuple):
    """A command for a node, and the same command for Redis, with a date in place of a lifetime."""

    for_node: Words
    for_redis: Words


def same(*words: object) -> Drawn:
    """Return a command that is the same for both servers."""
    texts = [*map(str, words)]
    return Drawn(texts, texts)


def is_for_scripts(command: Drawn) -> bool:
    """Return whether a script may call `command`: the manual excepts SORT with other keys."""
    return "STORE" not in command.for_node


def as_script(commands: list[Drawn], declared: Words) -> Drawn:
    """Return one EVAL that runs `commands`, and declares these keys."""

    def script(each: list[Words]) -> Words:
        arguments = [word for words in each for word in (str(len(words)), *words)]
        return ["EVAL", RUN_ALL, str(len(declared)), *declared, *arguments]

    return Drawn(
        script([each.for_node for each in commands]), script([each.for_redis for each in commands])
    )


class Drawer:
    """A seeded source of commands.

    Attributes:
        now_s: the time at the nodes. The first half of a stream entry's id is this time.
    """

    def __init__(self, draw: random.Random, now_s: int) -> None:
        self._draw, self.now_s = draw, now_s

    def command(self, key: str) -> Drawn:
        """Return any command on `key`; it may name other keys too."""
        draw = self._draw
        own = {
            "h": self._of_hash,
            "s": self._of_set,
            "z": self._of_sorted_set,
            "l": self._of_list,
            "x": self._of_stream,
        }[key[0]]
        kinds = (own, self._of_lifetime, self._of_any_key)
        return draw.choices(kinds, (5, 3, 2))[0](key)

    def filling(self, key: str) -> list[Drawn]:
        """Return commands that make `key` large; now and then it gets more than 16 parts."""
        count = self._draw.choice((40, 40, 40, 400))
        if key[0] == "x":
            return [self._entry(key) for _ in range(8)]
        return [self._adding(key, count)]

    def _name(self) -> str:
        return f"{self._draw.randrange(600):03}".ljust(900, "n")

    def _text(self) -> str:
        size = self._draw.choice((1, 1, 200, 200, 3_000, 3_000, 20_000))
        return str(self._draw.randrange(1_000)).ljust(size, "t")

    def _other(self, key: str) -> str:
        """Return a second key, mostly one of the same type."""
        is_any = self._draw.random() < 0.1
        return self._draw.choice([each for each in KEYS if is_any or each[0] == key[0]])

    def _adding(self, key: str, count: int) -> Drawn:
        draw = self._draw
        names = [self._name() for _ in range(count)]
        match key[0]:
            case "h":
                texts = [self._text() if count == 1 else draw.randrange(9) for _ in names]
                pairs = zip(names, texts, strict=True)
                return same("HSET", key, *(word for pair in pairs for word in pair))
            case "z":
                scored = (word for name in names for word in (draw.randrange(99), name))
                return same("ZADD", key, *scored)
            case "s":
                return same("SADD", key, *names)
        return same(draw.choice(("LPUSH", "RPUSH")), key, *names)

    def _entry(self, key: str, *options: object) -> Drawn:
        return same("XADD", key, *options, f"{self.now_s}-*", "field", self._text())

    def _of_hash(self, key: str) -> Drawn:
        names = [self._name() for _ in range(20)]
        commands = [
            self._adding(key, 1),
            self._adding(key, 25),
            same("HDEL", key, *names),
            same("HMGET", key, *names),
            same("HINCRBY", key, names[0], 1),
            same("HSETNX", key, names[0], self._text()),
            same("HLEN", key),
        ]
        return self._draw.choice(commands)

    def _of_set(self, key: str) -> Drawn:
        names, other = [self._name() for _ in range(20)], self._other(key)
        operation = self._draw.choice(("SUNION", "SUNION", "SINTER", "SDIFF"))
        commands = [
            self._adding(key, 1),
            self._adding(key, 25),
            same("SREM", key, *names),
            same("SMISMEMBER", key, *names),
            same("SMOVE", key, other, names[0]),
            same(f"{operation}STORE", self._other(key), key, other),
            same("SINTERCARD", 2, key, other),
            same("SCARD", key),
        ]
        return self._draw.choice(commands)

    def _of_sorted_set(self, key: str) -> Drawn:
        draw = self._draw
        names, low = [self._name() for _ in range(20)], draw.randrange(99)
        operation = draw.choice(("ZUNIONSTORE", "ZUNIONSTORE", "ZINTERSTORE"))
        other = draw.choice((self._other(key), "s1"))
        commands = [
            self._adding(key, 1),
            self._adding(key, 25),
            same("ZREM", key, *names),
            same("ZINCRBY", key, 3, names[0]),
            same("ZPOPMIN", key, 3),
            same("ZREMRANGEBYSCORE", key, low, low + 2),
            same("ZRANGE", key, low, low + 3, "WITHSCORES"),
            same("ZRANK", key, names[0]),
            same("ZRANGESTORE", self._other(key), key, 2, -2),
            same(operation, self._other(key), 2, key, other, "AGGREGATE", "MAX"),
        ]
        return draw.choice(commands)

    def _of_list(self, key: str) -> Drawn:
        draw = self._draw
        index, ends = draw.randrange(-40, 40), draw.choices(("LEFT", "RIGHT"), k=2)
        commands = [
            same(draw.choice(("LPUSH", "RPUSH")), key, self._text()),
            self._adding(key, 25),
            same(draw.choice(("LPOP", "RPOP")), key, draw.choice((1, 12))),
            same("LMOVE", key, self._other(key), *ends),
            same("LSET", key, index, self._text()),
            same("LREM", key, draw.randint(-2, 2), self._name()),
            same("LINSERT", key, draw.choice(("BEFORE", "AFTER")), self._name(), self._name()),
            same("LPOS", key, self._name(), "RANK", index % 2 or -1, "MAXLEN", abs(index) * 5),
            same("LTRIM", key, 1, 400),
            same("LRANGE", key, index, index + 3),
            same("LLEN", key),
        ]
        return draw.choice(commands)

    def _of_stream(self, key: str) -> Drawn:
        draw = self._draw
        recent = f"{self.now_s}-{draw.randrange(12)}"
        commands = [
            *(self._entry(key) for _ in range(5)),
            self._entry(key, "MAXLEN", draw.choice((10, 60))),
            same("XTRIM", key, "MAXLEN", draw.randrange(5, 60)),
            same("XDEL", key, recent),
            same("XLEN", key),
            same("XRANGE", key, "-", "+", "COUNT", 3),
            same("XREVRANGE", key, "+", "-", "COUNT", 3),
            same("XREAD", "COUNT", 3, "STREAMS", key, recent),
        ]
        return draw.choice(commands)

    def _of_lifetime(self, key: str) -> Drawn:
        draw = self._draw
        lifetime_s = STEP_S * draw.choice((1, 3, 20, 100, 200, 1_000))
        at_s = self.now_s + lifetime_s
        condition = draw.choice(([], [], [], ["NX"], ["XX"], ["GT"], ["LT"]))
        dated = same("EXPIREAT", key, at_s, *condition).for_redis
        commands = [
            Drawn(["EXPIRE", key, str(lifetime_s), *condition], dated),
            Drawn(["PEXPIRE", key, str(lifetime_s * 1_000), *condition], dated),
            Drawn(dated, dated),
            same("PEXPIREAT", key, at_s * 1_000, *condition),
            same("PERSIST", key),
            same("PERSIST", key),
            same("PEXPIRETIME", key),
        ]
        return draw.choice(commands)

    def _of_any_key(self, key: str) -> Drawn:
        draw = self._draw
        other = self._other(key)
        ending = [
            same("DEL", key),
            same("UNLINK", key, other),
            same("EXPIRE", key, 0),
            same("SET", key, "text", "KEEPTTL"),
            same("MSET", key, "text", other, "text"),
        ]
        commands = [
            draw.choice(ending),
            same("RENAME", key, other),
            same("RENAME", key, other),
            same("RENAMENX", key, other),
            same("TYPE", key),
            same(draw.choice(("TOUCH", "EXISTS")), key, other),
            same("SORT", key, "ALPHA", "LIMIT", 0, 3),
            same("SORT", key, "ALPHA", "LIMIT", 0, 400, "STORE", "l2"),
            same("SET", key, "text", "NX"),
            same("MSETNX", key, "text", other, "text"),
            same("GETEX", key, "PERSIST"),
            same("GETDEL", key),
        ]
        return draw.choice(commands)
