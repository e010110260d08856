"""The work of an import grows with the size of the file, not with its square."""

from functools import partial

from tests.steps import steps_of
from tests.unit.migration.importing import imported


def test_each_further_customer_of_a_frontend_costs_the_same() -> None:
    def steps(customers: int) -> int:
        rules = (f" use_backend b{n} if {{ hdr(host) b{n}.example }}\n" for n in range(customers))
        backends = (f"backend b{n}\n server s 10.0.0.1:{n + 1}\n" for n in range(customers))
        text = "".join(["defaults\n mode http\nfrontend web\n bind :80\n", *rules, *backends])
        text += " timeout tunnel 1m\n"  # The other backends then use the frontend's timeout.
        imported(text)  # Fills the caches.
        return steps_of(partial(imported, text))

    few, more, most = map(steps, (10, 60, 110))
    assert (most - more) / (more - few) < 1.01
