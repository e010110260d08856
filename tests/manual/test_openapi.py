"""The routes declare all that the API has. tests/peers/test_openapi.py asks real nodes."""

import inspect
import json
import re

from meshlb.admin.api import ROUTES
from tests.manual.openapi import document
from tests.manual.pages import DOCS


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
