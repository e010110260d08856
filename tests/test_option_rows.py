"""The bench `options` knows every option."""

from tests.bench.option_rows import ROWS, unaccounted


def test_every_option_has_a_row_in_the_bench_or_a_reason():
    missing = unaccounted(ROWS)
    assert not missing, (
        f"in tests/bench/option_rows.py, add a `Row` that uses {missing}, or a reason to"
        " `NOT_MEASURED`"
    )


def test_an_option_a_choice_and_a_placeholder_without_a_row_are_reported():
    removed = "rewrite", "rewrite-regex", "sticky-soap", "request-user"
    rows = {name: row for name, row in ROWS.items() if name not in removed}
    reported = {*unaccounted(rows)} - {*unaccounted(ROWS)}
    assert reported == {"listener.routes.rewrite", "pool.sticky.by = soap", "{user}"}
