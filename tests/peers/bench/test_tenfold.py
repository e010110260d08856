"""Rows of the bench `tenfold` get right answers from meshlb and its peer, and measure both."""

import pytest

from tests.bench.tenfold import ROWS, costs_of


@pytest.mark.parametrize(
    ("name", "peer"),
    [
        ("routes by host_regex", "nginx"),
        ("keys of a SCAN", "Redis"),
        ("sites in `meshlb check`", "HAProxy"),
    ],
)
def test_a_row_of_each_interface_is_measured(tmp_path, name, peer):
    costs = costs_of(ROWS[name], tmp_path / "row", 10)
    assert costs.keys() == {"meshlb", peer}
    assert all(cost.cpu_s > 0 for cost in costs.values())
