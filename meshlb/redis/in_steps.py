"""Builds and sorts large collections in steps, between which other tasks can run.

Each function is a generator that yields between two steps, and returns its result; for a small
collection it never yields. A command uses them with `yield from` in a `PausableChange` (see
`keys.changes`), and a task runs them with `time_slices.run_in_time_slices`.

The input must not change meanwhile. A command's `Document` is its own, so that holds for its
content, but not for the cached order of a sorted set.
"""

from bisect import bisect_right
from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import chain, islice
from typing import Any, Final

ELEMENTS_PER_STEP: Final = 2_048
"""The number of elements in one step, which takes some milliseconds."""

SAMPLES_PER_STEP: Final = 64
"""How many elements of each sorted run help to choose the ranges in which the runs are merged."""

type Steps[T] = Generator[None, None, T]
"""Work that can be paused wherever it yields, and has a result of the type `T`."""


def without_pauses[T](steps: Steps[T]) -> T:
    """Return the result of `steps`, for a caller that cannot let other tasks run."""
    try:
        while True:
            next(steps)
    except StopIteration as stop:
        result: T = stop.value
        return result


def for_each_batch[T](items: Iterable[T], handle: Callable[[list[T]], object]) -> Steps[None]:
    """Pass `items` to `handle` in batches, one for each step."""
    remaining = iter(items)
    while batch := [*islice(remaining, ELEMENTS_PER_STEP)]:
        is_last = len(batch) < ELEMENTS_PER_STEP
        handle(batch)
        if is_last:
            return
        yield


def list_in_steps[T](items: Iterable[T]) -> Steps[list[T]]:
    """Return a list of `items`, each of which has to be quick to produce."""
    result: list[T] = []
    yield from for_each_batch(items, result.extend)
    return result


def consume[T](items: list[T]) -> Iterator[T]:
    """Remove and yield `items` in order, since freeing them all at once would be a long step."""
    items.reverse()
    while items:
        yield items.pop()


def dict_in_steps[K, V](
    items: Iterable[tuple[K, V]], is_wanted: Callable[[K], object] | None = None
) -> Steps[dict[K, V]]:
    """Return a dict of `items`; with `is_wanted`, only of those whose key it accepts."""
    result: dict[K, V] = {}

    def add(batch: list[tuple[K, V]]) -> None:
        result.update(batch if is_wanted is None else [it for it in batch if is_wanted(it[0])])

    yield from for_each_batch(items, add)
    return result


def sorted_in_steps[T: (bytes, tuple[Any, ...])](items: Iterable[T]) -> Steps[list[T]]:
    """Return `items` in ascending order.

    This is a sample sort: it sorts short runs, and then merges them one range of values at a time.
    """
    runs: list[list[T]] = []
    yield from for_each_batch(items, lambda batch: runs.append(sorted(batch)))
    if len(runs) <= 1:
        return runs[0] if runs else []

    spacing = max(1, ELEMENTS_PER_STEP // SAMPLES_PER_STEP)
    samples: list[T] = sorted(chain.from_iterable(run[spacing - 1 :: spacing] for run in runs))
    result: list[T] = []
    starts = [0] * len(runs)
    for highest in [*samples[SAMPLES_PER_STEP::SAMPLES_PER_STEP], None]:
        yield
        in_range: list[T] = []
        for index, run in enumerate(runs):
            stop = len(run) if highest is None else bisect_right(run, highest, starts[index])
            in_range += run[starts[index] : stop]
            starts[index] = stop
        in_range.sort()
        result += in_range
    return result
