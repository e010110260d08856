import pytest

from meshlb.foreign_syntax.source import SourceLine
from meshlb.migration.draft import Draft
from meshlb.migration.haproxy.syntax import Line
from meshlb.migration.words import UsedWords
from tests.unit.migration.importing import HAPROXY, imported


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


SQUID = "http_port 3128\n%s\nhttp_access allow all\n"
KEEPALIVED = "virtual_server 10.0.0.9 80 {\n real_server 10.0.0.1 80 {\n %s\n }\n}"
WITH_CHECK = HAPROXY % "" + "server s2 10.0.0.2:80 check\noption httpchk\n%s"


@pytest.mark.parametrize(
    ("template", "line", "closes"),
    [
        (HAPROXY, "maxconn 5 new", False),
        (HAPROXY, "timeout client 5s new", False),
        (HAPROXY, "http-request deny new if { path /a }", True),
        (HAPROXY, "http-request allow new\nhttp-request deny", True),
        (HAPROXY, "http-request redirect location /a new if { path /b }", True),
        (HAPROXY, "http-request set-header A b new", True),
        (HAPROXY, "use_backend app new if { path /a }", True),
        (HAPROXY, "stats auth ann:secret new", True),
        (HAPROXY, "bind :81 verify new", True),
        (WITH_CHECK, "cookie ID insert new", False),
        (WITH_CHECK, "balance uri new", False),
        (WITH_CHECK, "stick on src new", False),
        (WITH_CHECK, "server s3 10.0.0.3:80 weight new", False),
        (WITH_CHECK, "http-check connect ssl sni new", False),
        (WITH_CHECK, "http-check expect ok-status new status 200", False),
        (WITH_CHECK, "userlist a\nuser ann insecure-password secret new", False),
        (WITH_CHECK, "frontend b new\nbind :81\ndefault_backend app", True),
        (SQUID, "always_direct new all", True),
        (SQUID, "http_port 3129 new", True),
        (KEEPALIVED, "weight 2 new", False),
        (KEEPALIVED, "TCP_CHECK {\n new 1\n}", False),
    ],
)
def test_an_unknown_word_gets_a_note_and_closes_what_it_may_restrict(
    template: str, line: str, closes: bool
) -> None:
    text = template % line
    notes = "\n".join(imported(text).notes.lines())
    assert "new" in notes
    assert "secret" not in notes
    assert ("CLOSED NOW" in notes) == closes
