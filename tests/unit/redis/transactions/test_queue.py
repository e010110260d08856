import trio

from meshlb.redis.transactions.queue import TransactionQueue


async def test_transactions_on_the_same_key_run_in_order(autojump_clock: object) -> None:
    queue, order = TransactionQueue(), list[str]()

    async def take(name: str, *keys: bytes) -> None:
        async with queue.hold([(0, key) for key in keys]):
            order.append(name)
            await trio.sleep(1)
            order.append(f"{name} ends")

    async with trio.open_nursery() as nursery:
        for name, keys in (("one", b"ab"), ("other", b"cd"), ("both", b"bc"), ("last", b"a")):
            nursery.start_soon(take, name, *(bytes([key]) for key in keys))
            await trio.sleep(0.1)
        assert order == ["one", "other"]
        assert queue.is_contended([(0, b"a"), (0, b"x")])
        assert not queue.is_contended([(1, b"a")])
    assert order.index("one ends") < order.index("last")
    assert max(order.index("one ends"), order.index("other ends")) < order.index("both")
    assert not queue.is_contended([(0, key) for key in (b"a", b"b", b"c", b"d")])


async def test_a_cancelled_wait_does_not_block_the_next_one(autojump_clock: object) -> None:
    queue = TransactionQueue()
    async with queue.hold([(0, b"a")]):
        with trio.move_on_after(1):
            async with queue.hold([(0, b"a")]):
                raise AssertionError
    with trio.fail_after(1):
        async with queue.hold([(0, b"a")]):
            pass
