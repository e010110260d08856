"""Variables are found in a word as nginx finds them."""

import random

import pytest

from meshlb.foreign_syntax.nginx.templates import Variable, pieces_of, word_of


@pytest.mark.parametrize(
    ("word", "pieces"),
    [
        ("$12", (Variable("1"), "2")),
        ("${Host}_x", (Variable("host"), "_x")),
        ("$host_x.a", (Variable("host_x"), ".a")),
        ("$Cookie_ID$document_uri", (Variable("cookie_ID"), Variable("uri"))),
        ("a\\$é", ("a\\", Variable(""), "é")),
    ],
)
def test_a_word_is_split_into_texts_and_variables(word: str, pieces: tuple[object, ...]) -> None:
    assert pieces_of(word) == pieces


def test_a_word_that_is_put_together_again_has_the_same_pieces() -> None:
    chance = random.Random(1)
    for _ in range(500):
        word = "".join(chance.choices(["$a", "${B}", "$1", "2", "_", "/", "c", "{", "}"], k=5))
        assert pieces_of(word_of(pieces_of(word))) == pieces_of(word), word
