"""Which pools follow each other's sessions."""

from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.pool_names import RELATED_MAX, related_of
from tests.unit.kubernetes.translation.cluster import Named, ingress, translated

STICKY = {"affinity": "cookie"}


def test_a_pool_follows_each_spelling_and_protocol_of_its_port_and_nothing_else() -> None:
    service = {"ports": [["http", 80], ["admin", 81]], "targets": {"80": 8080, "81": 80}}
    objects = (ingress(name, f"/{name}", STICKY) for name in ("app", "chat", "other/app"))
    pool = translated(*objects, named=Named(app=service)).pools["shop_app_80_MESHLB"]
    assert {name for name, _ in related_of(pool)} == {
        f"shop_app_{port}_MESHLB{protocol}{tls}"
        for port in ("80", "http", "8080")
        for protocol in ("", "_h2")
        for tls in ("", "_tls", "_verified")
    }


def test_a_pool_follows_only_so_many_others() -> None:
    objects = [
        (Name("shop", name), ingress("app", f"/{name}", {**STICKY, "session-cookie-name": name})[1])
        for name in map("c{}".format, range(RELATED_MAX + 1))
    ]
    assert {len(related_of(pool)) for pool in translated(*objects).pools.values()} == {RELATED_MAX}
