"""Reading YAML."""

from meshlb.foreign_syntax.source import SourceLine
from meshlb.migration.ingress.yaml_nodes import documents


def test_a_mapping_that_merges_itself_is_read() -> None:
    (node,) = documents("&self {<<: *self, kind: Ingress}", SourceLine("a.yaml", 1))
    assert node["kind"].text == "Ingress"
