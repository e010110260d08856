"""Sessions and WebSockets stay while pods, Ingress objects, nodes and the API server change."""

import signal
from collections.abc import Iterator
from contextlib import ExitStack, closing
from itertools import count, cycle, islice

import pytest

from tests.peers.harness.child import wait_until
from tests.peers.harness.ingress_nodes import IngressNodes
from tests.peers.harness.kubernetes import Cluster, path_of
from tests.peers.harness.visitors import (
    STICKINESS,
    Visitor,
    Visitors,
    WebSocket,
    create_sticky_sites,
)
from tests.peers.harness.workloads import (
    ANNOTATION_PREFIX,
    App,
    backend,
    churn,
    host_of,
    ingress,
    namespace,
    path,
    rule,
    service,
    site,
    tls_secret,
)

SESSIONS = 9
"""How many there are of each kind."""

NEW_SESSIONS = 432
"""How many begin at each step of a canary. Each of four processes has its own draws, which may be
off by two or three sessions; with this many, they stay within 2 % together."""

_numbers = count(1)


@pytest.fixture(scope="module")
def nodes(shared_cluster: Cluster) -> IngressNodes:
    """Three nodes, of which the last has two workers."""
    nodes = IngressNodes(shared_cluster)
    nodes.give_workers(nodes.nodes[-1], 2)
    nodes.start()
    return nodes


@pytest.fixture
def app(nodes: IngressNodes, cluster: Cluster) -> Iterator[App]:
    """Three pods behind an Ingress for each kind of session, and one with TLS named `secure`."""
    name = f"shop{next(_numbers)}"
    cluster.create(namespace(name))
    app = App(cluster, f"{name}/app", replicas=3)
    cluster.create(tls_secret(f"{name}/secure", cluster.authority))
    cluster.create(site(f"{name}/secure", "app", tls=True))
    for host in create_sticky_sites(app):
        nodes.wait_for(200, host)
    nodes.wait_for(200, host_of(f"{name}/secure"), tls=True)
    settle(nodes, app)
    yield app
    nodes.start_again([node for node in nodes.nodes if not node.is_running])


def settle(nodes: IngressNodes, app: App, *groups: Visitors) -> None:
    """Let sessions go on until the Deployment is as it should be, and the nodes know it."""

    def is_settled() -> bool:
        for visitors in groups:
            visitors.come_back(nodes.entrances)
        return app.is_settled()

    wait_until(is_settled, "the Deployment has settled")
    nodes.wait_for_pods(f"{app.namespace}_app_", up=app.staying(), draining=app.ending())
    for visitors in groups:
        visitors.come_back_everywhere(nodes.entrances)
        assert (visitors.lost, visitors.failures) == ({}, [])


def test_sessions_stay_on_ending_pods_through_two_rollouts_and_the_death_of_a_node(
    nodes: IngressNodes, app: App
) -> None:
    oldest, first = app.staying(), Visitors(app, nodes.entrances, SESSIONS)
    assert first.pods() == oldest
    app.roll()
    settle(nodes, app, first)
    second = Visitors(app, nodes.entrances, SESSIONS)
    assert second.pods() == app.staying(), "new clients belong on the new pods"

    app.roll()
    nodes.nodes[0].kill()
    settle(nodes, app, first, second)
    nodes.start_again(nodes.nodes[:1])
    settle(nodes, app, first, second)
    assert len(app.ending()) == 6
    assert first.pods() | second.pods() == app.ending()
    assert Visitors(app, nodes.entrances, SESSIONS).pods() == app.staying()

    app.end(oldest)
    settle(nodes, app)
    settle(nodes, app, first, second)
    assert first.pods() <= app.staying()
    assert second.pods() == app.ending()


def test_sessions_whose_pod_ends_just_as_a_node_dies_move_only_once(
    nodes: IngressNodes, app: App
) -> None:
    """They move before the others have declared the node dead, so not all moves are agreed on."""
    visitors = Visitors(app, nodes.entrances, SESSIONS)
    app.roll()
    settle(nodes, app, visitors)
    app.end(app.ending())
    settle(nodes, app)
    nodes.nodes[0].kill()
    visitors.come_back(nodes.entrances)
    assert visitors.pods() <= app.staying()
    nodes.start_again(nodes.nodes[:1])
    settle(nodes, app, visitors)


def test_no_session_moves_when_pods_are_added_or_others_are_removed(
    nodes: IngressNodes, app: App
) -> None:
    first = Visitors(app, nodes.entrances, SESSIONS)
    app.scale(6)
    settle(nodes, app, first)
    second = Visitors(app, nodes.entrances, 2 * SESSIONS)
    assert second.pods() > first.pods()
    app.scale(3)
    settle(nodes, app, first, second)
    app.end(app.ending())
    settle(nodes, app)
    settle(nodes, app, first, second)
    assert first.pods() | second.pods() == app.staying()


def test_websockets_outlast_changes_of_other_objects_and_a_rollout(
    nodes: IngressNodes, app: App
) -> None:
    plain, secure = (host_of(f"{app.namespace}/{name}") for name in ("cookie", "secure"))
    with ExitStack() as stack:
        sockets = [
            stack.enter_context(closing(WebSocket(entrance, host, tls)))
            for entrance in nodes.entrances * 2
            for host, tls in ((plain, None), (secure, nodes.trust))
        ]
        for host, status in churn(app, 12):
            nodes.wait_for(status, host)
        app.roll()
        settle(nodes, app)
        assert [each.is_open() for each in sockets] == [True] * len(sockets)


def test_all_is_served_while_the_api_server_is_away_and_nodes_catch_up_afterwards(
    nodes: IngressNodes, app: App
) -> None:
    """Two more nodes stand alone: one is new during the outage, and one sleeps through it."""
    cluster, space = app.cluster, app.namespace
    newcomer, sleeper = (IngressNodes(cluster, name, size=1) for name in ("newcomer", "sleeper"))
    sleeper.nodes[0].start()
    visitors = Visitors(app, nodes.entrances, SESSIONS)
    app.roll()
    settle(nodes, app, visitors)
    ready = app.staying()
    sleeper.wait_for(200, host_of(f"{space}/secure"), tls=True)
    sleeper.nodes[0].signal(signal.SIGSTOP)
    version = cluster.request("GET", path_of("Ingress")).json()["metadata"]["resourceVersion"]
    cluster.create(namespace(f"{space}-newer"))  # After the restart, `version` is too old.

    cluster.stop_api(gracefully=True)
    try:
        newcomer.nodes[0].start()
        wait_until(lambda: all(view["reason"] for view in nodes.views()), "all nodes notice it")
        assert nodes.nodes[1].terminate() == 0
        nodes.nodes[2].kill()
        nodes.start_again(nodes.nodes[1:])
        visitors.come_back_everywhere(nodes.entrances)
        assert (visitors.lost, visitors.failures) == ({}, [])
        assert Visitors(app, nodes.entrances, SESSIONS).pods() == ready
        assert nodes.statuses(host_of(f"{space}/secure"), tls=True) == {200}
        wait_until(lambda: answers_probes(newcomer), "the new node has started")
        assert not newcomer.nodes[0].is_ready, "it has no copy of the objects, and cannot serve"
    finally:
        cluster.start_api()

    # The sleeper resumes its watches, gets 410 Gone, and learns of these changes from new lists.
    query = {"watch": "1", "resourceVersion": version, "timeoutSeconds": "10"}
    wait_until(
        lambda: '"code":410' in cluster.request("GET", path_of("Ingress"), params=query).text,
        "the API server has forgotten the versions from before its restart",
    )
    cluster.delete("Ingress", f"{space}/secure")
    cluster.create(site(f"{space}/new", "app"))
    app.scale(4)
    app.wait_settled()
    sleeper.nodes[0].signal(signal.SIGCONT)
    for each in (nodes, newcomer, sleeper):
        each.wait_ready()
        each.wait_for(200, host_of(f"{space}/new"))
        each.wait_for(404, host_of(f"{space}/secure"))
        each.wait_for_pods(f"{space}_app_", up=app.staying(), draining=app.ending())
    newcomer.kill()
    sleeper.kill()
    settle(nodes, app, visitors)
    wait_until(lambda: not any(view["reason"] for view in nodes.views()), "all nodes are back")


def answers_probes(nodes: IngressNodes) -> bool:
    try:
        return nodes.nodes[0].ask("/healthz")[0] == 200
    except OSError:
        return False


def test_a_canary_of_argo_rollouts_gets_its_share_and_no_session_changes_its_version(
    nodes: IngressNodes, cluster: Cluster
) -> None:
    """Argo Rollouts steps the weight, and points two Services at the pods of its versions."""
    name = f"shop{next(_numbers)}"
    cluster.create(namespace(name))
    apps = {each: App(cluster, f"{name}/{each}") for each in ("v1", "v2", "v3")}
    cluster.create(service(f"{name}/stable", "v1"), service(f"{name}/canary", "v1"))
    main = site(f"{name}/main", "stable", STICKINESS["cookie"])
    host, numbers, sessions = host_of(f"{name}/main"), count(), list[Visitor]()
    rules = [rule(host, path("/", backend("canary")))]
    cluster.create(main, ingress(f"{name}/canary", {"canary": "true"}, rules=rules))
    pods = {each: app.wait_settled() for each, app in apps.items()}

    def select(own: str, version: str) -> None:
        cluster.patch("Service", f"{name}/{own}", {"spec": {"selector": {"app": version}}})
        nodes.wait_for_pods(f"{name}_{own}_", up=pods[version])

    def step(weight: int, version: str) -> None:
        """Set the weight, begin new sessions, and let the earlier ones come back."""
        annotations = {f"{ANNOTATION_PREFIX}canary-weight": str(weight)}
        cluster.patch("Ingress", f"{name}/canary", {"metadata": {"annotations": annotations}})
        wait_until(lambda: canary_weights(nodes, name) == {weight}, f"the weight is {weight}")
        new = [Visitor("cookie", host, next(numbers)) for _ in range(NEW_SESSIONS)]
        for visitor, entrance in zip(new, cycle(nodes.entrances)):
            visitor.pod = visitor.visit(entrance)
        percent = 100 * sum(each.pod in pods[version] for each in new) / len(new)
        assert abs(percent - weight) <= 2, f"expected {weight} % at {version}, got {percent} %"
        sessions.extend(new[::7])
        come_back(sessions)

    def come_back(visitors: list[Visitor]) -> None:
        entrances = islice(cycle(nodes.entrances), next(numbers) % 3, None)
        found = [
            visitor.visit(entrance) for visitor, entrance in zip(visitors, entrances, strict=False)
        ]
        assert found == [visitor.pod for visitor in visitors]

    select("stable", "v1")
    select("canary", "v2")
    for weight in (20, 50, 100):
        step(weight, "v2")
    select("stable", "v2")  # The promotion.
    sessions[:] = [each for each in sessions if each.pod in pods["v2"]]
    step(0, "v3")
    select("canary", "v3")  # The next rollout, which is aborted.
    step(10, "v3")
    step(0, "v3")


def canary_weights(nodes: IngressNodes, namespace: str) -> set[int]:
    """Return the weights that the nodes have for the canary of a namespace."""
    return {
        pool["weight"]
        for node in nodes.running
        for split in node.status()["splits"]
        for pool in split["pools"]
        if pool["name"].startswith(f"{namespace}_canary_")
    }
