from types import SimpleNamespace

from meshlb.node.readiness import why_closed, why_not_ready


def test_a_node_is_ready_once_it_serves_and_lacks_nothing() -> None:
    serving = SimpleNamespace(plane=SimpleNamespace(draining=True), accepting=False)
    mesh = SimpleNamespace(readiness=lambda: (False, "pulls the table"))
    addresses = SimpleNamespace(is_away=True)

    def why() -> str:
        return why_not_ready(mesh, serving, addresses, lambda: "waiting to become a voter")

    assert why() == why_closed(mesh, serving) == "the node is leaving"
    serving.plane.draining = False
    assert why() == "pulls the table"
    mesh.readiness = lambda: (True, "")
    assert why() == "the listeners do not accept clients yet"
    serving.accepting = True
    assert why_closed(mesh, serving) == ""
    assert why().startswith("an operator has drained the node")
    addresses.is_away = False
    assert why() == "waiting to become a voter"
