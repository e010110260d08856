"""What clients ask about keys: requests that a node and redis-server have to answer alike."""

from collections.abc import Sequence

from tests.runtime.redis.script_transcripts import SCRIPTS
from tests.unit.redis.commands.rule_files import FOLDER, rules_of

Transcript = Sequence[Sequence[str]]


def lines(text: str) -> Transcript:
    """A request in each line; `""` is an empty word."""
    return [[word if word != '""' else "" for word in line.split()] for line in text.splitlines()]


def requests_of(name: str) -> Transcript:
    """The requests of a file of rules; each rule starts with empty databases."""
    rules = rules_of(FOLDER / f"{name}.txt").values()
    start = [["FLUSHALL"], ["SELECT", "0"]]
    return [words for steps in rules for words in (*start, *(step.words for step in steps))]


SPRING = lines("""\
CONFIG GET notify-keyspace-events-none
HMSET spring:session:sessions:7 lastAccessedTime 1 maxInactiveInterval 1800 sessionAttr:user ann
SADD spring:session:index:PRINCIPAL_NAME_INDEX_NAME:ann 7
SADD spring:session:expirations:1439245080000 expires:7
EXPIRE spring:session:expirations:1439245080000 2100
APPEND spring:session:sessions:expires:7 ""
EXPIRE spring:session:sessions:expires:7 1800
EXPIRE spring:session:sessions:7 2100
PUBLISH spring:session:event:0:created:7 x
HGETALL spring:session:sessions:7
SMEMBERS spring:session:index:PRINCIPAL_NAME_INDEX_NAME:ann
SREM spring:session:expirations:1439245080000 expires:7
EXISTS spring:session:expirations:1439245080000
RENAME spring:session:sessions:7 spring:session:sessions:8
RENAME spring:session:sessions:expires:7 spring:session:sessions:expires:8
TTL spring:session:sessions:8
PERSIST spring:session:sessions:8
ZADD spring:session:sessions:expirations 1.439245080000E12 8
ZREVRANGEBYSCORE spring:session:sessions:expirations 1.539245080000E12 0 LIMIT 0 100
ZREVRANGEBYSCORE spring:session:sessions:expirations 1.539245080000E12 0.0 WITHSCORES
ZREM spring:session:sessions:expirations 8
DEL spring:session:sessions:expires:8
EXISTS spring:session:sessions:expires:8""")
"""What the repositories of Spring Session send for a session that is begun, renamed and ended."""

TRANSACTIONS = [*requests_of("transactions"), ["PING", "end"]]

KEY_TRANSCRIPTS: dict[str, Transcript] = {
    **{
        name: requests_of(name)
        for name in (
            *("expiries", "hashes", "keys", "lists", "other_types", "sets"),
            *("sorted_sets", "sorting", "streams", "strings"),
        )
    },
    "scripts": SCRIPTS,
    "spring": SPRING,
}
