"""Lets a task wait for functions that deliver their result through a callback."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import trio

type CallbackOperation[T] = Callable[[Callable[[T | Exception], None]], None]
"""A function that starts an operation. It takes a callback, to which it passes the result or an
exception.
"""


async def await_callbacks[T](operations: Sequence[CallbackOperation[T]]) -> list[T | Exception]:
    """Start all `operations`, and return their results or exceptions, in the same order.

    Each operation has to call its callback once, and may do so before it returns.
    """
    results: list[Any] = [None] * len(operations)
    pending_count = len(operations)
    all_done = trio.Event()

    def on_result(index: int, result: T | Exception) -> None:
        nonlocal pending_count
        results[index] = result
        pending_count -= 1
        if not pending_count:
            all_done.set()

    for index, operation in enumerate(operations):
        operation(partial(on_result, index))
    if operations:
        await all_done.wait()
    return results


async def answer_of[T](operation: CallbackOperation[T]) -> T:
    """Start `operation`, and return the result that it passes to its callback.

    The operation has to call the callback once, and may do so before it returns.

    Raises:
        Exception: the callback received this instead of a result.
    """
    (result,) = await await_callbacks([operation])
    if isinstance(result, Exception):
        raise result
    return result
