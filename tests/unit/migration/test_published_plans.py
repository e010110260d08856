"""Nearly all routes to a pool in published configurations run compiled; `-s` prints the share."""

from collections import Counter
from collections.abc import Iterator
from functools import partial

import trio

from meshlb.config import Settings, parse
from meshlb.net.reactor import Reactor
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.proxy.fast_path.plan import plan_of
from meshlb.proxy.filters.prefix import Prefix
from meshlb.proxy.plans.steps import Do, Plan
from meshlb.proxy.routing.route import Route
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from tests.fakes.certificates import Authority
from tests.runtime.proxy.rig import COOKIE_SECRET, KEY_SECRET, DictTable
from tests.unit.migration.published_samples import SAMPLES, import_sample

COMPILED_SHARE_MIN = 0.95


def is_for_bare_prefix(route: Route) -> bool:
    prefix = route.filters.find(Prefix)
    return prefix is not None and prefix.redirects_to_slash


def plans_to_pools(settings: Settings, reactor: Reactor, nursery: trio.Nursery) -> Iterator[Plan]:
    """Yield the plan of each route to a pool. Nothing runs, so no backend is contacted."""
    table = DictTable()
    plane = DataPlane(
        settings.model_copy(update={"listeners": ()}),
        table,
        reactor=reactor,
        table_now=table.now,
        cookie_secrets=(COOKIE_SECRET,),
        key_secret=KEY_SECRET,
    )
    for listener in settings.listeners:
        if listener.protocol != "http":
            continue
        # Only then does the table keep a list of its routes. Their plans are the same.
        routes = tuple(route for route in listener.routes if route.pool is not None)
        ordered = listener.model_copy(update={"first_route_wins": True, "routes": routes})
        files = partial(plane._factory.make_files_pool, nursery=nursery)
        pools = ListenerPools(ordered, plane.pools, make_internal_pool=files)
        context = ListenerContext(
            listener.name,
            reactor=reactor,
            nursery=nursery,
            tunnels=plane.tunnels,
            tracers=plane._factory.tracers,
            access_logs=plane._access_logs,
            table=plane.stick_table,
            table_ahead_s=0,
            counters=plane._counters,
            buffers=plane._factory.buffers,
            forwarded_guard=plane.forwarded_guard,
            blocked=plane.blocked,
            share_of=plane._role.share_of,
        )
        context.apply(listener, pools, address=listener.bind, has_tls=listener.tls is not None)
        plans = [
            plan_of(context, each)
            for each in pools.routes._ordered_routes
            if not is_for_bare_prefix(each)
        ]
        assert len(plans) == len(routes) + (listener.pool is not None)
        yield from plans


async def test_nearly_all_published_routes_to_a_pool_run_compiled(tmp_path, nursery):
    files = Authority(tmp_path).sign("any.example")
    certificate = files.cert.read_bytes() + files.key.read_bytes()
    reactor, compiled, obstacles = Reactor(), 0, Counter[str]()
    for number, sample in enumerate(SAMPLES):
        (folder := tmp_path / str(number)).mkdir()
        settings = parse(import_sample(sample, folder, certificate).text, directory=folder)
        for plan in plans_to_pools(settings, reactor, nursery):
            if plan.request[-1].do is Do.SEND:
                compiled += 1
            else:
                obstacles[f"{plan.python_only_option} in {sample.parent.name}/{sample.name}"] += 1
    reactor.close()
    count = compiled + obstacles.total()
    summary = f"{compiled} of {count} routes to a pool run compiled ({compiled / count:.1%})"
    print(summary, *(f"{number} × {why}" for why, number in obstacles.items()), sep="\n    ")
    assert compiled >= COMPILED_SHARE_MIN * count, summary
