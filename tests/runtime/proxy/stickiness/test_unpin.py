"""Which pins `meshlb unpin` removes in a pool with several sticky rules."""

from types import SimpleNamespace

from meshlb.admin.commands.pins import PinCommands
from meshlb.core.pins.pin import Proposal
from tests.runtime.proxy.rig import scripted

RULES = """
[[pool.app.sticky]]
by = "app-cookie"
name = "JSESSIONID"

[[pool.app.sticky]]
by = "path"
name = "jsessionid"

[[pool.app.sticky]]
by = "header"
name = "X-User"
"""


async def test_an_unpin_covers_a_session_id_in_links_but_not_the_key_of_another_name(tmp_path):
    async with scripted(tmp_path, "s1", sticky=RULES) as rig:
        pool, table = rig.plane.pools["app"], rig.table
        keys = [pool.chooser.hasher.hash(rule, b"ann", "app") for rule in pool.rules]
        for rule, key in zip(pool.rules, keys, strict=True):
            await table.claim(Proposal(key, "app", "s1", rule.kind.recorded_as, 600, None))
        table.unpin = lambda key: table.pins.pop(key, None) is not None
        mesh = SimpleNamespace(table=table, clock=table)
        assert PinCommands(mesh, None, rig)._remove_pins("app", "ann")
        assert list(table.pins) == keys[2:]
