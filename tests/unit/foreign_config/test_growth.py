"""The work of an import grows with the size of the file, not with its square."""

from functools import partial

import pytest

from tests.steps import steps_of
from tests.unit.migration.importing import imported

HOST = "{ hdr(host) b@.example }"


@pytest.mark.parametrize(
    "rules",
    [
        f"use_backend b@ if {HOST}",
        f"http-request set-header X-Site s@ if {HOST}\n use_backend b@ if {HOST}",
        "http-request set-header X-Site s@ if { path_beg /s@/ }",
        f"http-request set-path /a%[path] if {HOST}",
    ],
)
def test_each_further_customer_of_a_frontend_costs_the_same(rules: str) -> None:
    def steps(customers: int) -> int:
        lines = (f" {rules}\n".replace("@", str(100 + n)) for n in range(customers))
        backends = (f"backend b{100 + n}\n server s 10.0.0.1:{n + 1}\n" for n in range(customers))
        start = "defaults\n mode http\nfrontend web\n bind :80\n default_backend b100\n"
        text = "".join([start, *lines, *backends])
        text += " timeout tunnel 1m\n"  # The other backends then use the frontend's timeout.
        imported(text)  # Fills the caches.
        return steps_of(partial(imported, text))

    few, more, most = map(steps, (10, 40, 70))
    assert (most - more) / (more - few) < 1.01
