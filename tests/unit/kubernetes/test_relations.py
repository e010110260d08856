"""The collections with which a translator follows a change."""

from meshlb.kubernetes.relations import Relation, updated


def test_a_relation_forgets_the_values_that_no_key_has() -> None:
    relation = Relation[str, int]()
    relation.relate("a", [1, 2])
    relation.relate("b", [2])
    assert relation.relate("a", [3]) == {1, 2, 3}
    assert relation.keys_by_value == {2: {"b"}, 3: {"a"}}


def test_equal_values_leave_the_very_same_mapping() -> None:
    old = {"a": [1]}
    assert updated(old, {"a": [1], "b": None}) is old
    assert updated(old, {"a": None, "b": [2]}) == {"b": [2]}
