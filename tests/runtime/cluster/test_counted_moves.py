"""A pin that moves is counted once in the whole cluster."""

from dataclasses import replace

import trio

from tests.runtime.cluster.kit import cluster, key_of, proposal


async def test_each_move_is_reported_once_however_many_requests_claim_it() -> None:
    async with cluster("a", "b", "c") as (nodes, _):
        keys, moved = [key_of(number) for number in range(1, 30)], []
        for node in nodes:
            node.mesh.pins.on_moved.subscribe(moved.append)
        for key in keys:
            await nodes[0].mesh.table.claim(proposal(key, "s1"))
        for key in keys:
            move = replace(proposal(key, "s2"), moved_from="s1")
            async with trio.open_nursery() as nursery:
                for _ in range(3):
                    nursery.start_soon(nodes[0].mesh.table.claim, move)
        assert [each.key for each in moved] == keys
