"""`tests/release_options.txt` says what each release really accepts."""

import pytest

from tests.release_options import COMMAND, RECORDED, ask_release, read_recorded


@pytest.mark.parametrize("release", RECORDED)
def test_the_recorded_options_and_choices_are_those_of_the_release(release: str) -> None:
    assert read_recorded().get(release) == ask_release(release), f"run `{COMMAND}`"
