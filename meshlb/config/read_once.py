"""Reads each file once while a configuration is validated, however many options name it.

A thousand routes may share one `users_file`, and checking one RSA key takes tens of milliseconds.
Nothing is kept beyond the validation, so the next one sees what the files contain then.
"""

import functools
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

_results: ContextVar[dict[Hashable, Any] | None] = ContextVar("read_once", default=None)
"""The result or the `ValueError` of each call, by the reader and its arguments."""


@contextmanager
def remembering_files() -> Iterator[None]:
    """Make the readers of `once` remember their results until the end of the block."""
    with _results.set({}):
        yield


def once[**P, Result](reader: Callable[P, Result]) -> Callable[P, Result]:
    """Return `reader`, which repeats its result or its `ValueError` within `remembering_files`.

    Its arguments must be hashable, and callers must not change its result.
    """

    @functools.wraps(reader)
    def read(*args: P.args, **options: P.kwargs) -> Result:
        if (results := _results.get()) is None:
            return reader(*args, **options)
        key = reader, args, *options.items()
        if key not in results:
            try:
                results[key] = reader(*args, **options)
            except ValueError as error:
                results[key] = error
        result: Result = results[key]
        if isinstance(result, ValueError):
            raise result.with_traceback(None)
        return result

    return read
