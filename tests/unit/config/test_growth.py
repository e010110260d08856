"""What is done for each route, backend or listener is not done again for each of the others."""

from collections.abc import Callable
from pathlib import Path

import pytest

from meshlb.config import Settings, advice, parse
from meshlb.config.changes import differences
from meshlb.config.schema import PoolSettings
from meshlb.core.load.rate_limits import Limits
from meshlb.model import PoolName
from meshlb.proxy.route_parts.limit_identities import limit_identities
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from tests.steps import steps_of

FEW, TIMES = 60, 4

POOL = '[pool.app]\nsticky = [{ by = "cookie" }]\n'


class StandInPool:
    name = "app"
    cookie_name = None
    settings = PoolSettings()


def routes(count: int, more: str = "") -> str:
    text = '[[listener]]\nname = "web"\nbind = "127.0.0.1:80"\n'
    text += "".join(
        f'[[listener.routes]]\nhost = "shop{n}.example"\npool = "app"\n{more}\n'
        for n in range(count)
    )
    return text + POOL + '[[pool.app.backend]]\nname = "s1"\naddress = "127.0.0.1:1"\n'


def backends(count: int) -> str:
    text = '[[listener]]\nname = "web"\nbind = "127.0.0.1:80"\npool = "app"\n' + POOL
    return text + "".join(
        f'[[pool.app.backend]]\nname = "s{n}"\naddress = "127.0.0.1:{n + 1}"\n'
        for n in range(count)
    )


def listeners(count: int) -> str:
    return "".join(
        f'[[listener]]\nname = "web{n}"\nbind = "127.0.0.1:{n + 1}"\npool = "app{n}"\n'
        f'[[pool.app{n}.backend]]\nname = "s1"\naddress = "127.0.0.1:1"\n'
        for n in range(count)
    )


SITES = {
    "routes": routes,
    "routes with a limit": lambda count: routes(count, "limit = { requests = 9 }"),
    "routes with fields": lambda count: routes(count, 'headers = { set_request = { X-A = "1" } }'),
    "routes with a prefix": lambda count: routes(count, 'path = "/a"\nstrip_prefix = "/a"'),
    "routes with a login": lambda count: routes(count, 'auth = { pool = "app", path = "/ask" }'),
    "routes with conditions": lambda count: routes(count, 'header = { X-A = "1" }'),
    "backends": backends,
    "listeners": listeners,
}


def read(text: str) -> Settings:
    return parse(text, directory=Path("/nowhere"))


def make_routes(settings: Settings) -> None:
    """As a reload does, with pools of which routes need no more than that they differ."""
    pools = {PoolName(name): StandInPool() for name in settings.pools}
    limits = Limits().plan(limit_identities(settings.listeners))
    for listener in settings.listeners:
        ListenerPools(listener, pools, limits=limits)  # type: ignore[arg-type]  # See above.
    limits.apply()


STEPS: dict[str, Callable[[str, Settings, Settings], object]] = {
    "read": lambda text, one, two: read(text),
    "advice": lambda text, one, two: [*advice.warnings(one)],
    "compare": lambda text, one, two: differences(one, two),
    "make routes": lambda text, one, two: make_routes(one),
}


def steps_for(step: str, text: str) -> int:
    one = read(text)
    two = read(text) if step == "compare" else one
    return steps_of(lambda: STEPS[step](text, one, two))


@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("site", SITES)
def test_a_site_of_four_times_the_size_takes_four_times_the_work(site: str, step: str) -> None:
    few, many = (steps_for(step, SITES[site](count)) for count in (FEW, FEW * TIMES))
    assert many < 1.5 * TIMES * few, f"{few:,} and {many:,} steps"
