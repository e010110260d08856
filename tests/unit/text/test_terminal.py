import json

import pytest

from meshlb.text.terminal import legible, legible_json, legible_lines


@pytest.mark.parametrize(
    ("written", "read"),
    [
        ("\x1b]0;evil\x07", "\\x1b]0;evil\\x07"),
        ("a\rb\nc\x7f", "a\\rb\\nc\\x7f"),
        ("\x9b31m", "\\x9b31m"),
        ("exe\u202etxt", "exe\\u202etxt"),
        ("\udc9b", "\\udc9b"),
        ("Zürich, 東京", "Zürich, 東京"),
    ],
)
def test_terminal_control_characters_are_escaped(written: str, read: str) -> None:
    assert legible(written) == read
    answer = json.loads(json.dumps({written: [{"reason": written, "times": 1}]}))
    assert legible_json(answer) == {read: [{"reason": read, "times": 1}]}


def test_lines_of_our_own_stay_lines() -> None:
    assert legible_lines("a\nb\x1b") == "a\nb\\x1b"
