from meshlb.foreign_config.draft import Draft
from meshlb.foreign_config.haproxy.syntax import Line
from meshlb.foreign_config.source import SourceLine
from meshlb.foreign_config.words import UsedWords


def line_of(*words: str) -> Line:
    return Line(SourceLine("old", 1), words)


def test_only_whole_words_of_the_right_shape_are_taken() -> None:
    line = line_of("cookie", "a b", "insert", "inserted", "", "maxidle", "1x", "domain", "")
    used = UsedWords()
    assert used.take(line, r"^cookie \S+") == ["cookie", "a b"]
    assert used.take(line, "insert|secure") == ["insert"]
    assert used.value(line, "maxidle", r"\d+") == ""
    assert used.value(line, "domain") == ""
    assert used.left_over(line) == ["inserted", "", "maxidle", "1x"]


def test_words_that_are_taken_for_one_block_are_left_over_in_another() -> None:
    line = line_of("retries", "3")
    used = UsedWords()
    used.take(line, "^retries")
    used.take_all(line, at="one")
    assert (used.left_over(line, "one"), used.left_over(line, "other")) == ([], ["3"])
    assert used.is_read(line, "other")
    assert not used.is_read(line_of("retries", "3"))


def test_a_left_over_word_fails_a_strict_import_and_may_close_its_place() -> None:
    line = line_of("stats", "enable", "new")
    used = UsedWords()
    used.take(line, "^stats enable")
    draft = Draft()
    used.report_left_over(line, draft, None)
    assert draft.notes.has_losses
    assert not draft.lost
    used.report_left_over(line, draft, lambda: draft.listeners)
    assert [rule.instead for rule in draft.lost] == [
        "`new` is not converted in this line, and may restrict access"
    ]
