"""The warning before the last backend is taken out of service, at a real node."""

from tests.peers.conftest import StartNode
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Node

POOLS = {
    "pair": ("", ""),
    "backed": ("", ", backup = true"),
    "unweighted": ("", ""),
    "sorry": ("", ", backup = true, sticky = false"),
    "blue": ("",),
    "green": ("",),
    "unused": ("",),
}


def tables(node: Node) -> str:
    lines = ["[[listener]]", 'name = "web"', f'bind = "127.0.0.1:{node.port}"']
    for pool in ("pair", "backed", "unweighted", "sorry"):
        lines += ["[[listener.routes]]", f'path = "/{pool}"', f'pool = "{pool}"']
    lines += ["[[listener.routes]]", "split = { blue = 1, green = 1 }"]
    for pool, options in POOLS.items():
        # Any port that accepts connections passes the default health check.
        ports = (node.admin_port, node.cluster_port)
        backends = ", ".join(
            f'{{ name = "s{number + 1}", address = "127.0.0.1:{ports[number]}"{more} }}'
            for number, more in enumerate(options)
        )
        lines += [f"[pool.{pool}]", f"backend = [{backends}]"]
    return "\n".join(lines)


def test_only_the_last_backend_that_takes_clients_has_a_warning(start_node: StartNode) -> None:
    node = start_node(tables=tables)

    def warnings(pool: str, backends: str = "s1", state: str = "maintenance") -> str:
        answer = node.ask(f"/v1/pools/{pool}/impact?backends={backends}&state={state}")[1]
        return " ".join(answer["warnings"])

    assert meshlb(node, "weight", "unweighted/s2", "0").returncode == 0
    assert [pool for pool in POOLS if warnings(pool)] == ["unweighted", "sorry"]
    assert warnings("sorry").endswith("without s1, its clients get only the page of s2")
    assert warnings("sorry", "s1,s2").endswith("its clients get 503")
    assert "without s1, s2, its new clients get 503" in warnings("pair", "s1,s2", "draining")

    assert meshlb(node, "split", "blue=1", "green=0").returncode == 0
    assert (bool(warnings("blue")), warnings("green")) == (True, "")

    # A script is not asked. The drained backend still has sessions, which maintenance would refuse.
    assert meshlb(node, "drain", "blue/s1").returncode == 0
    assert not warnings("blue", state="draining")
    assert meshlb(node, "drain", "unweighted/s1").returncode == 0
    assert "its clients get 503" in warnings("unweighted")
    assert "its clients get 503" in warnings("blue")

    for query, status in (("backends=s1&state=up", 400), ("backends=s9&state=draining", 404)):
        assert node.ask(f"/v1/pools/pair/impact?{query}")[0] == status
