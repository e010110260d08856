"""The job that the workers of RQ import in `test_queues.py`."""

import random


def report(size_bytes: int) -> bytes:
    """Return a result that compression does not shrink."""
    return random.Random(size_bytes).randbytes(size_bytes)
