"""The recipes for collectors load together; `make bench BENCH=collectors` runs them."""

from pathlib import Path

from meshlb.config.advice import warnings
from meshlb.config.loader import parse
from tests.bench.collectors.balancers import recipes
from tests.bench.collectors.site import SERVICES


def test_each_service_of_the_bench_has_a_recipe_without_warnings(tmp_path: Path) -> None:
    settings = parse("".join(recipes().values()), directory=tmp_path)
    assert list(warnings(settings)) == []
    found = {each.name: (each.protocol, each.bind.port) for each in settings.listeners}
    assert found == {name: (each.protocol, each.port) for name, each in SERVICES.items()}
