"""Settings of the unit tests."""

from collections.abc import Generator

import pytest

from tests.failures import difference


@pytest.hookimpl(wrapper=True)
def pytest_assertrepr_compare(
    op: str, left: object, right: object
) -> Generator[None, list[list[str]], list[list[str]]]:
    """Name the difference where pytest would cut it out of the first line of `got == expected`."""
    explanations = yield
    for lines in explanations:
        if op == "==" and lines and "..." in lines[0]:
            lines[0] = f"equal: {difference(left, right)}"
    return explanations
