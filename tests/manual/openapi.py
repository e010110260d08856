"""Describes the admin API as OpenAPI 3.1, from the declarations of its routes."""

import dataclasses
import operator
import re
from collections.abc import Sequence
from functools import cache, reduce
from http import HTTPStatus
from types import UnionType
from typing import (
    Annotated,
    Any,
    Literal,
    NotRequired,
    TypeAliasType,
    Union,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)

from pydantic import BaseModel, Field, TypeAdapter, create_model
from pydantic.json_schema import GenerateJsonSchema
from starlette.responses import Response

from meshlb.admin.api import ROUTES
from meshlb.admin.confirming import Confirmation, Warnings
from meshlb.admin.guard import ErrorView
from meshlb.admin.route import AdminRoute, Parameter
from meshlb.config.reference import docstrings_of, unwrap_paragraphs
from tests.manual.markdown import listed, table

JSON = "application/json"

ERRORS_OF_ALL = {
    400: "bad_request",
    401: "unauthorized",
    403: "role_needed tls_required tls_refused other_user cross_origin unknown_host passed_on",
    404: "not_found",
    405: "method_not_allowed",
    413: "too_large",
    500: "internal",
    503: "not_ready upgrade_needed",
}
NAMES_IN_PATHS = ("pool", "backend", "member", "split", "key")
"""The parameters of paths that have an error such as `unknown_pool`."""
RELEASED_SCHEMA_NAMES = {"Events": "EventsResult"}
"""Generated clients name their types after the schemas, so a schema keeps its first name."""

Schema = dict[str, Any]
Fields = dict[str, tuple[Any, Any]]


class WithoutTitles(GenerateJsonSchema):
    def field_title_should_be_set(self, schema: object) -> bool:
        return False


def text_of(docstring: str | None) -> str:
    return re.sub(r"\bNone\b", "`null`", unwrap_paragraphs(docstring))


def is_record(kind: Any) -> bool:
    return is_typeddict(kind) or dataclasses.is_dataclass(kind) or hasattr(kind, "_asdict")


def fields_of(kind: Any) -> Fields:
    """Return the fields of a JSON object; those with a default are sent too, and so required."""
    if get_origin(kind) is dict:
        keys, value = get_args(kind)
        return dict.fromkeys(get_args(keys), (as_sent(value), ...))
    fields = {}
    for name, hint in get_type_hints(kind, include_extras=True).items():
        text = text_of(docstrings_of(kind).get(name)) or None
        if get_origin(hint) is NotRequired:
            fields[name] = (as_sent(*get_args(hint)), Field(default_factory=str, description=text))
        else:
            fields[name] = (as_sent(hint), Field(description=text))
    return fields


@cache
def model_of(kind: Any) -> type[BaseModel]:
    fields = fields_of(kind)
    if get_origin(kind) is dict:
        name = "".join(each.title().replace("_", "") for each in fields)
        return create_model(f"{name}Result", **fields)
    name = kind.__name__.removesuffix("View")
    name = RELEASED_SCHEMA_NAMES.get(name, name)
    return create_model(name, __doc__=text_of(kind.__doc__), **fields)


def as_sent(kind: Any) -> Any:
    """Return a type in which each JSON object with fixed fields is a model of pydantic."""
    origin, arguments = get_origin(kind), get_args(kind)
    if origin is Annotated:  # A dict may name the record whose fields it has.
        return as_sent(next(filter(is_record, arguments), arguments[0]))
    if is_record(kind) or (origin is dict and get_origin(arguments[0]) is Literal):
        return model_of(kind)
    if origin in (Union, UnionType):  # A `Response` in place of the result is an error.
        return reduce(operator.or_, (as_sent(each) for each in arguments if each is not Response))
    return kind if origin in (None, Literal) else origin[tuple(map(as_sent, arguments))]


def schema_of(kind: Any, schemas: dict[str, Schema]) -> Schema:
    """Return the schema of a type, and add those to which it refers to `schemas`."""
    if isinstance(kind, range):
        return {"type": "integer", "minimum": kind[0], "maximum": kind[-1]}
    sent = Literal[kind] if isinstance(kind, tuple) else as_sent(kind)
    schema = TypeAdapter(list[sent]).json_schema(  # In a list, even the outermost is a reference.
        ref_template="#/components/schemas/{model}", schema_generator=WithoutTitles
    )
    for name, each in schema.get("$defs", {}).items():
        del each["title"]
        if "enum" in each:
            each.pop("description", None)  # It is for readers of the code.
        assert schemas.setdefault(name, each) == each, f"two types are called {name}"
    return schema["items"]


def responses(route: AdminRoute, schemas: dict[str, Schema]) -> Schema:
    hint = get_type_hints(route.handler, include_extras=True)["return"]
    if isinstance(hint, TypeAliasType):
        hint = hint.__value__
    kind, *notes = get_args(hint) if get_origin(hint) is Annotated else (hint,)
    if kind is Response:
        content = {each: {} for each in notes if isinstance(each, str)}
    else:
        schema = schema_of(kind, schemas)
        if route.confirm is not None and not route.confirm.skip_because:
            added = Warnings if route.confirm.drains_node else Confirmation
            schema = {"allOf": [schema, schema_of(added, schemas)]}
        content = {JSON: {"schema": schema}}
    found = {
        str(status): {"description": HTTPStatus(status).phrase, "content": content}
        for status in [each for each in notes if isinstance(each, int)] or [200]
    }
    errors = {status: codes.split() for status, codes in route.errors.items()}
    if not route.allowed_in_lockdown:
        errors[409] = sorted([*errors.get(409, ()), "stolen"])
    for name in NAMES_IN_PATHS:
        if f"{{{name}}}" in route.path:
            errors.setdefault(404, []).append(f"unknown_{name}")
    error = {"$ref": "#/components/responses/Error"}
    for status, codes in sorted(errors.items()):
        found[str(status)] = error | {"description": listed(codes)}
    return found | {"default": error}


def request_body(body: Sequence[Parameter] | str, schemas: dict[str, Schema]) -> Schema:
    if isinstance(body, str):
        return {"content": {body: {}}}
    properties = {
        it.name: schema_of(it.value_type, schemas) | {"description": it.description} for it in body
    }
    required = [it.name for it in body if it.is_required]
    schema = {"type": "object", "properties": properties, "required": required}
    return {"required": True, "content": {JSON: {"schema": schema}}}


def operation(route: AdminRoute, schemas: dict[str, Schema]) -> Schema:
    summary, _, description = text_of(route.handler.__doc__).partition("\n\n")
    in_path = [
        {"name": name, "in": "path", "required": True, "schema": {"type": "string"}}
        for name in re.findall(r"\{(\w+)", route.path)
    ]
    in_query = [
        {
            "name": it.name,
            "in": "query",
            "description": it.description,
            "required": it.is_required,
            "schema": schema_of(it.value_type, schemas),
        }
        for it in route.query
    ]
    words = re.findall(r"(?<=[/-])\w+", route.path.removeprefix("/v1")) or ["dashboard"]
    words += [f"by_{name}" for name in re.findall(r"\{(\w+)\}$", route.path)]
    parts = {
        "operationId": "_".join((route.method.lower(), *words)),
        "summary": summary,
        "description": description,
        "security": [{"token": [route.role]} if route.role else {}],
        "parameters": in_path + in_query,
        "requestBody": route.body and request_body(route.body, schemas),
        "responses": responses(route, schemas),
    }
    return {name: part for name, part in parts.items() if part}


@cache
def document() -> Schema:
    schemas: dict[str, Schema] = {}
    by_path: dict[str, Schema] = {}
    for route in sorted(ROUTES, key=lambda each: each.path):
        by_path.setdefault(route.path, {})[route.method.lower()] = operation(route, schemas)
    errors = (f"{status} {listed(codes.split())}" for status, codes in ERRORS_OF_ALL.items())
    error = {
        "description": f"Any request may get these errors: {'; '.join(errors)}.",
        "content": {JSON: {"schema": schema_of(dict[Literal["error"], ErrorView], schemas)}},
    }
    roles = (
        "Each operation names the least role that it needs: `read`, `steer` or `everything`."
        " A successful response has the token's role in its field `Meshlb-Role`."
        " Except for GET, `Meshlb-Changed: false` says that a request has changed nothing."
    )
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "The admin API of meshlb",
            "version": "1",
            "description": "Later releases may add fields, but do not change existing ones."
            " Times are ISO 8601 in UTC, and fields that end in `_s` count in seconds."
            " This file is generated by `make reference`.",
        },
        "servers": [{"url": "http://127.0.0.1:7900"}],
        "paths": by_path,
        "components": {
            "securitySchemes": {
                "token": {"type": "http", "scheme": "bearer", "description": roles}
            },
            "responses": {"Error": error},
            "schemas": dict(sorted(schemas.items())),
        },
    }


def paths() -> str:
    """Return the table of all routes, for the manual."""
    rows = (
        (it.method, f"`{it.path}`", it.role or "none", text_of(it.handler.__doc__).split("\n")[0])
        for it in sorted(ROUTES, key=lambda each: each.path)
    )
    return table(("method", "path", "least role", "purpose"), rows)
