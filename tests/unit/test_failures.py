"""The first line of a failure names the place at which values differ."""

import pytest

from meshlb.wire.messages import Ack
from tests.failures import difference


@pytest.mark.parametrize(
    ("got", "expected", "line"),
    [
        (None, [1], "expected [1], got None"),
        ({"a": [1, 2]}, {"a": [1, 2, 3]}, "at ['a'][2]: expected 3, got nothing"),
        ([Ack(1)], [Ack(2)], "at [0].seq: expected 2, got 1"),
        ("x" * 99 + "a", "x" * 99, f"at [69:]: expected '{'x' * 30}', got '{'x' * 30}a'"),
    ],
)
def test_the_first_difference_is_named(got: object, expected: object, line: str) -> None:
    assert difference(got, expected) == line
