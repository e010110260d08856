"""A machine whose local time is not UTC."""

import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest


@contextmanager
def time_zone(zone: str) -> Iterator[None]:
    """Give this process a POSIX time zone, such as `JST-9`, during the block."""
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", zone)
            time.tzset()
            yield
    finally:
        time.tzset()
