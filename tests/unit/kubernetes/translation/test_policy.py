"""Guards and limits of an object's paths."""

from tests.unit.kubernetes.translation.cluster import ingress, translated


def test_listed_clients_have_no_rate_limit() -> None:
    made = translated(ingress("app", "/", {"limit-rps": "5", "limit-whitelist": "10.0.0.0/8"}))
    assert [(bool(each.from_), bool(each.limit)) for each in made.plain] == [(1, 0), (0, 1)]
