from pathlib import Path

import pytest

from meshlb.foreign_syntax.source import SourceLine, UnreadableError
from meshlb.migration.haproxy.blocks import active_lines_of
from meshlb.migration.haproxy.syntax import (
    match_map_lookup,
    read_map,
    read_patterns,
    seconds_of,
    sections_of,
    split_words,
    unset_variables_in,
)
from meshlb.migration.notes import Notes


@pytest.mark.parametrize(
    ("raw", "words"),
    [
        (r"rspadd X:\ a\#b # comment", ["rspadd", "X: a#b"]),
        (r"""set "a 'b'" 'c "d" \n' e""", ["set", "a 'b'", r'c "d" \n', "e"]),
        (r"replace-path (.*)\.x /\1", ["replace-path", r"(.*)\.x", r"/\1"]),
        ('server ""', ["server", ""]),
        ("  # nothing", []),
        ("open 'quote # here", ["open", "quote # here"]),
    ],
)
def test_words_are_those_that_haproxy_reads(raw: str, words: list[str]) -> None:
    assert split_words(raw) == words


@pytest.mark.parametrize(
    ("raw", "word", "unresolved"),
    [
        ('x "$SET"', "$OTHER", []),
        ('x "${NONE-a}"', "a", []),
        ('x "$NONE"', "$NONE", ["NONE"]),
        ('x "${.LINE}"', "${.LINE}", [".LINE"]),
        ("x ${SET}", "${SET}", ["SET"]),
        ("x ann:$SET", "ann:$SET", ["SET"]),
        ("x '${SET}'", "${SET}", []),
        (r'x "\${SET}"', "${SET}", []),
        ("x $6$SALT$HASH", "$6$SALT$HASH", []),
        ("bind :$SET", ":$OTHER", []),
        (r"x \xc3\xa9", "é", []),
    ],
)
def test_variables_and_escapes_are_resolved_once(
    raw: str, word: str, unresolved: list[str]
) -> None:
    words = split_words(raw, {"SET": "$OTHER", "OTHER": "again"})
    assert (words[1], unset_variables_in(words)) == (word, unresolved)


def test_sections_know_their_name_and_their_defaults() -> None:
    text = "global\n daemon\ndefaults web\nfrontend www from web\n bind :80\nlisten old :81\n"
    found = sections_of(active_lines_of(text, SourceLine("x", 1), {}, Notes()))
    assert [(each.kind, each.name, each.parent) for each in found] == [
        ("global", "", ""),
        ("defaults", "web", ""),
        ("frontend", "www", "web"),
        ("listen", "old", ""),
    ]
    assert [line.text for line in found[3].lines] == ["bind :81"]


def test_a_time_without_a_unit_is_in_milliseconds() -> None:
    times = ["5000", "5s", "2m", "1d", "5x", ""]
    assert [seconds_of(text) for text in times] == [5, 5, 120, 86_400, None, None]


def test_a_file_of_the_installed_configuration_is_found_beside_its_copy(tmp_path: Path) -> None:
    (tmp_path / "hosts.lst").write_text("# ours\n a.example \n\nb.example")
    (tmp_path / "maps").mkdir()
    (tmp_path / "maps/hosts.lst").write_text("a.example\nb.example")
    names = ("/etc/haproxy/hosts.lst", "hosts.lst", str(tmp_path / "hosts.lst"))
    for name in (*names, "/usr/local/etc/haproxy/maps/hosts.lst"):
        assert read_patterns(name, tmp_path) == ["a.example", "b.example"]
    with pytest.raises(UnreadableError, match=r"/etc/haproxy/none\.lst: No such file"):
        read_patterns("/etc/haproxy/none.lst", tmp_path)


def test_the_longest_prefix_of_a_map_comes_first(tmp_path: Path) -> None:
    (tmp_path / "paths.map").write_text("/a one\n/a/b two\n/alone\n")
    look_up = match_map_lookup("%[path,map_beg(paths.map,three)]")
    assert look_up is not None
    assert (look_up["sample"], look_up["default"]) == ("path", "three")
    assert read_map(look_up, tmp_path) == [("/a/b", "two"), ("/a", "one")]


@pytest.mark.parametrize("text", ["app", "%[req.hdr(host),lower]", "site-%[src,map(a.map)]"])
def test_other_expressions_are_not_map_lookups(text: str) -> None:
    assert match_map_lookup(text) is None
