"""What all Redis clients of a node share is passed on to its next process."""

import msgpack

from meshlb.counters import RedisCounters
from meshlb.redis.commands.scripting import SCRIPTS
from meshlb.redis.scripts.library import SCRIPTS_MAX, script_of
from meshlb.redis.upgrade import shared_state


def test_counters_continue_and_loaded_scripts_are_still_dropped_last() -> None:
    loaded, sent = script_of(b"return 'loaded'"), script_of(b"return 'sent'")
    SCRIPTS.clear()
    SCRIPTS.add(loaded, from_script_load=True)
    SCRIPTS.add(sent)
    before, after = RedisCounters(connections=3, commands=9, started_at=1.5), RedisCounters()
    state = msgpack.packb(shared_state.state_of(before))
    SCRIPTS.clear()

    shared_state.restore(after, msgpack.unpackb(state))

    assert after == before
    assert sent.name in SCRIPTS
    for number in range(SCRIPTS_MAX):
        SCRIPTS.add(script_of(b"return %d" % number))
    assert (loaded.name in SCRIPTS, sent.name in SCRIPTS) == (True, False)
    SCRIPTS.clear()
