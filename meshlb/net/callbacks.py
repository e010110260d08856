"""Lets a task wait for functions that deliver their result through a callback."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeAlias, TypeVar

import trio

T = TypeVar("T")

Ask: TypeAlias = Callable[[Callable[[T | Exception], None]], None]


async def answers_of(asks: Sequence[Ask[T]]) -> list[T | Exception]:
    """Call all `asks`, each with a callback, and return the results in the order of `asks`.

    Each has to call its callback once, and may do so before it returns.
    """
    answers: list[Any] = [None] * len(asks)
    missing = len(asks)
    have_come = trio.Event()

    def take(number: int, answer: T | Exception) -> None:
        nonlocal missing
        answers[number] = answer
        missing -= 1
        if not missing:
            have_come.set()

    for number, ask in enumerate(asks):
        ask(partial(take, number))
    if asks:
        await have_come.wait()
    return answers


async def answer_of(ask: Ask[T]) -> T:
    """Call `ask` with a callback, and return the result that the callback receives.

    `ask` has to call it once, and may do so before it returns.

    Raises:
        Exception: the callback received this instead of a result.
    """
    (answer,) = await answers_of([ask])
    if isinstance(answer, Exception):
        raise answer
    return answer
