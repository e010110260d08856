"""`meshlb upgrade --check-for` knows each option that an earlier release lacks."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from meshlb.config.json_schema import render
from meshlb.config.releases import UNKNOWN_TO
from meshlb.version import NEXT_RELEASE
from tests.peers.harness.commands import outputs
from tests.peers.harness.history import RELEASES, compiled


def options_in(text: str) -> set[str]:
    root = json.loads(text)

    def below(schema: Any, path: str) -> Iterator[str]:
        if not isinstance(schema, dict):
            return
        yield path.lstrip(".")
        if "$ref" in schema:
            _, section, name = schema["$ref"].split("/")
            yield from below(root[section][name], path)
        for each in (*schema.get("allOf", ()), *schema.get("anyOf", ())):
            yield from below(each, path)
        for name, each in schema.get("properties", {}).items():
            yield from below(each, f"{path}.{name}")
        for key in ("items", "additionalProperties"):
            yield from below(schema.get(key), f"{path}.*")

    return set(below(root, ""))


@pytest.mark.parametrize("release", sorted(UNKNOWN_TO.keys() & RELEASES))
def test_every_option_since_a_release_is_listed(release: str) -> None:
    old = options_in(*outputs(["options", "--schema"], folder=compiled(RELEASES[release])))
    added = options_in(render()) - old
    outermost = {each for each in added if each.rpartition(".")[0] not in added}
    assert outermost == {*UNKNOWN_TO[release]}, "see meshlb/config/releases.py"


def test_a_release_can_check_files_for_itself() -> None:
    assert "dev" in NEXT_RELEASE or NEXT_RELEASE in UNKNOWN_TO, "see meshlb/config/releases.py"
