"""Which lines of a haproxy.cfg count, and what stands there in place of variables."""

import pytest

from meshlb.foreign_syntax.source import SourceLine
from meshlb.migration.haproxy.blocks import active_lines_of, evaluate_condition
from meshlb.migration.notes import Notes


def read(text: str, **variables: str) -> tuple[list[str], list[str]]:
    notes = Notes()
    lines = active_lines_of(text, SourceLine("x", 1), variables, notes)
    return [line.text for line in lines], list(notes.lines())


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ('set "$NAME" "${NAME}s" $NAME', "set b c b cs $NAME"),
        ("set '$NAME' \"\\$NAME\"", "set $NAME $NAME"),
        ('set "${NONE-else}" "${NONE}"', "set else ${NONE}"),
        ('set "${NAME[*]}" x', "set b c x"),
        ("bind :$PORT", "bind :80"),
        ('server s1 "$HOST":$PORT', "server s1 app:80"),
        ("setenv NAME d", "setenv NAME d"),
    ],
)
def test_variables_are_filled_in_where_haproxy_does(text: str, line: str) -> None:
    assert read(text, NAME="b c", PORT="80", HOST="app") == ([line], [])


def test_a_list_in_a_variable_is_several_words() -> None:
    (line,) = active_lines_of('server "${LIST[*]}"', SourceLine("x", 1), {"LIST": "a b"}, Notes())
    assert line.words == ("server", "a", "b")


def test_the_configuration_sets_variables_itself() -> None:
    text = 'setenv A 1\npresetenv A 2\npresetenv B 3\nunsetenv C\nset "$A" "$B" "$C"'
    assert read(text, C="4")[0][-1] == "set 1 3 $C"


@pytest.mark.parametrize(
    ("test", "is_held"),
    [
        ("defined(A)", True),
        ("!defined(A)", False),
        ("defined(B) || defined(A) && feature(OPENSSL)", True),
        ("(defined(B) || defined(A)) && defined(B)", False),
        ("streq(a,a)", True),
        ("strneq(a,a) || strstr(abc,b)", True),
        ("version_atleast(2.4) && !version_before(2.4)", True),
        ("1", True),
        ("0", False),
        ("", False),
    ],
)
def test_conditions_hold_as_for_haproxy(test: str, is_held: bool) -> None:
    assert evaluate_condition(test, {"A": ""}) is is_held


BLOCKS = """
.if streq("$STAGE",production)
  a
  .if defined(NONE)
    b
  .endif
.elif 1
  c
.else
  d
.endif
e
"""


def test_conditional_blocks_follow_the_environment_and_skipped_ones_are_noted() -> None:
    lines, notes = read(BLOCKS, STAGE="production")
    assert [each.split(" HAProxy")[0] for each in lines] == ["a", ".doubtful b", "e"]
    assert [note.split(":")[1] for note in notes] == ["4"]
    lines, notes = read(BLOCKS)
    assert [each for each in lines if ".doubtful" not in each] == ["c", "e"]
    (note,) = notes
    assert note.startswith("x:2: .if streq($STAGE,production): does not hold in the environment")
