"""What the steps of a translation share."""

from tests.unit.kubernetes.translation.cluster import ingress, told, translated


def test_the_oldest_object_decides_on_an_annotation_for_the_whole_host() -> None:
    old, new = (ingress(name, f"/{name}", {"server-alias": f"{name}.test"}) for name in "bc")
    made = translated(old, new)
    assert {route.host for route in made.plain} == {"a.test", "b.test"}
    assert told(made) == {"c": "server-alias: that of shop/b applies to the host"}
