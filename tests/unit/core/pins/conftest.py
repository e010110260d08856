"""A claim machine for transcripts."""

import pytest

from tests.fakes.claims import Stage


@pytest.fixture
def stage() -> Stage:
    return Stage()
