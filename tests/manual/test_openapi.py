"""The routes declare all that the API has. tests/peers/admin/test_openapi.py asks real nodes."""

import inspect
import json
import re
import subprocess

import pytest

from meshlb.admin.api import ROUTES
from tests.manual.openapi import document
from tests.manual.pages import DOCS
from tests.peers.harness import history
from tests.peers.harness.backends import require


def released_page(name: str) -> str:
    commit = history.RELEASES[history.LATEST_RELEASE]
    require("git")
    command = ["git", "show", f"{commit}:docs/{name}"]
    page = subprocess.run(command, cwd=DOCS, capture_output=True, encoding="utf-8", timeout=120)
    if page.returncode:
        pytest.skip("the history is not here")
    return page.stdout


def test_each_route_of_the_last_release_is_still_there() -> None:
    """The manual is generated, so it would follow the loss of a route."""
    page = released_page("admin-api.md")
    released = set(re.findall(r"^\| ([A-Z]+) \| `(/[^`]*)` \|", page, re.MULTILINE))
    assert len(released) > 30
    assert sorted(released - {(it.method, it.path) for it in ROUTES}) == []


def test_generated_clients_keep_the_names_of_their_types_and_methods() -> None:
    def names(described: dict) -> set[str]:
        operations = [it for path in described["paths"].values() for it in path.values()]
        return {*described["components"]["schemas"], *(it["operationId"] for it in operations)}

    released = names(json.loads(released_page("openapi.json")))
    assert len(released) > 60
    assert sorted(released - names(document())) == []


def test_each_route_has_a_docstring_and_a_return_type() -> None:
    assert [it.path for it in ROUTES if not it.handler.__doc__] == []
    assert [it.path for it in ROUTES if it.handler.__annotations__["return"] is object] == []


def test_no_two_operations_have_the_same_id() -> None:
    ids = [it["operationId"] for path in document()["paths"].values() for it in path.values()]
    assert sorted(ids) == sorted(set(ids))


def test_each_route_declares_the_parameters_that_its_function_reads() -> None:
    for route in ROUTES:
        source = inspect.getsource(route.handler)
        query = re.findall(r'(?:call\.flag|query\w*\.get)\("(\w+)"', source)
        query += re.findall(r"call\.(match|limit)\(", source)
        assert set(query) <= {each.name for each in route.query}, route.path
        if body := re.findall(r'body[()]*\.(?:get|pop)\("(\w+)"', source):
            assert set(body) <= {each.name for each in route.body}, route.path


def test_each_error_code_in_the_source_is_declared() -> None:
    source = "".join(each.read_text("utf-8") for each in (DOCS.parent / "meshlb").rglob("*.py"))
    codes = set(re.findall(r'(?:AdminError|error_response)\(\s*\d+,\s*"(\w+)"', source))
    codes |= set(re.findall(r'(?:KeyCommand|Rebalance)Error\(\s*"(\w+)"', source))
    responses = [it["responses"] for path in document()["paths"].values() for it in path.values()]
    declared = json.dumps([responses, document()["components"]["responses"]])
    assert len(codes) > 30
    assert sorted(it for it in codes if f"`{it}`" not in declared) == [], "add them to `errors=`"


def test_each_error_code_of_an_invitation_is_declared_at_its_route() -> None:
    source = (DOCS.parent / "meshlb/admin/commands/inviting.py").read_text("utf-8")
    codes = set(re.findall(r'AdminError\(\s*\d+,\s*"(\w+)"', source))
    declared = json.dumps(document()["paths"]["/v1/invitation"]["get"]["responses"])
    assert sorted(it for it in codes if f"`{it}`" not in declared) == []
