"""The bench `options` knows every option."""

from tests.bench.option_rows import ROWS, unaccounted


def test_every_option_has_a_row_in_the_bench_or_a_reason():
    assert not unaccounted(ROWS), "add them to tests/bench/option_rows.py"


def test_an_option_a_choice_and_a_placeholder_without_a_row_are_reported():
    removed = "rewrite", "rewrite-regex", "sticky-soap", "request-user"
    rows = {name: row for name, row in ROWS.items() if name not in removed}
    assert unaccounted(rows) == ["listener.routes.rewrite", "pool.sticky.by = soap", "{user}"]
