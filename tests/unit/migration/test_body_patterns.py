"""Which dollar signs are the end of a text."""

from meshlb.migration.body_patterns import with_pcre_end_anchors


def test_a_literal_dollar_sign_stays() -> None:
    literal = r"\$[]$][[:digit:]$]\Q$\E\\"
    assert with_pcre_end_anchors(literal + "$") == literal + r"\n?$"
