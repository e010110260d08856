"""Attaches metadata to the options of routes, listeners and pools, such as their protocols.

The schema defines such an option with `condition`, `filter_`, `action` or `option_for` in place of
pydantic's `Field`. For example, this option is only for HTTP listeners, and others refuse it:

    compress: bool = option_for(HTTP, default=False)

Validation, warnings, the reference manual, the admin API, the importers for other proxies' files
and the compiler of routes for the C fast path all read these declarations, so none of them needs
its own list of options. (The fast path is C code that serves requests without Python.) This module
must not know any option by name.
"""

from collections.abc import Callable, Iterator, Mapping
from enum import StrEnum, auto
from functools import cache
from typing import Any, Final, TypedDict, Unpack

from pydantic import Field
from pydantic.fields import FieldInfo

from meshlb.config.schema.table import Table
from meshlb.records import dataclass

# These are tuples, so that a declaration can add them up: `HTTP + TCP`.
HTTP: Final = ("http",)
TCP: Final = ("tcp",)
UDP: Final = ("udp",)
FORWARD: Final = ("forward",)
ALL_PROTOCOLS: Final = HTTP + TCP + UDP + FORWARD
"""The values of a listener's `protocol`."""

PROTOCOLS_WITH_POOLS: Final = HTTP + TCP + UDP
"""The protocols whose clients go to a pool: all but the forward proxy."""

REQUIRED: Final = ...
"""The default that marks an option as required; pydantic uses `...` for that."""


class Role(StrEnum):
    """The part that an option of a route plays in handling a request."""

    CONDITION = auto()
    """The option decides whether the route matches a request."""
    FILTER = auto()
    """The option checks or changes a request or its response; see `proxy/filters/`."""
    ACTION = auto()
    """The option decides who responds, such as a pool or the node itself; see `proxy/actions/`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Declaration:
    """The metadata of an option; its allowed values are in the field's annotation instead.

    Attributes:
        protocols: the listener protocols for which the option has an effect. Other listeners refuse
            it. A pool's option is ignored, as listeners of several protocols may share a pool.
        role: the option's part in a route; None for an option of a listener or a pool.
        is_detail: whether it only adjusts another option, as `redirect_status` does `redirect`.
        requires: a route with this option must also have at least one of these keys.
        in_python: whether the C fast path lacks this feature, so that Python has to handle all
            requests that the option applies to.
        advice: the end of the error message, if the option is refused for the listener's protocol.
        not_forward: if not empty, a forward proxy always refuses the option, with this reason.
    """

    protocols: tuple[str, ...]
    role: Role | None = None
    is_detail: bool = False
    requires: tuple[str, ...] = ()
    in_python: bool = False
    advice: str = "remove it"
    not_forward: str = ""


class _Arguments(TypedDict, total=False):
    """The keyword arguments that all declarations accept, for pydantic's `Field` or `Declaration`.

    `shown` describes the default in words; the manual prints it in place of the default value.
    """

    alias: str
    default_factory: Callable[[], Table]
    repr: bool
    shown: str
    in_python: bool


class _RouteArguments(_Arguments, total=False):
    is_detail: bool
    requires: tuple[str, ...]


class _ProtocolArguments(_Arguments, total=False):
    advice: str
    not_forward: str


def condition(default: object = None, **arguments: Unpack[_RouteArguments]) -> Any:
    """Return the pydantic field for a route option that decides which requests match."""
    return _declared_field(default, protocols=HTTP, role=Role.CONDITION, **arguments)


def filter_(default: object = None, **arguments: Unpack[_RouteArguments]) -> Any:
    """Return the pydantic field for a route option that checks or changes requests or responses."""
    return _declared_field(default, protocols=HTTP, role=Role.FILTER, **arguments)


def action(default: object = None, **arguments: Unpack[_RouteArguments]) -> Any:
    """Return the pydantic field for a route option that decides who responds."""
    return _declared_field(default, protocols=HTTP, role=Role.ACTION, **arguments)


def option_for(
    protocols: tuple[str, ...], default: object = None, **arguments: Unpack[_ProtocolArguments]
) -> Any:
    """Return the pydantic field for a listener or pool option that applies to `protocols`."""
    return _declared_field(default, protocols=protocols, **arguments)


def _declared_field(default: object, *, shown: str = "", **arguments: Any) -> Any:
    """Return a pydantic field that carries a `Declaration` in its `json_schema_extra`."""
    # Take out the arguments of `Field`; the remaining ones are for `Declaration`.
    field_arguments: dict[str, Any] = {
        key: arguments.pop(key) for key in ("alias", "default_factory", "repr") if key in arguments
    }
    if "default_factory" not in field_arguments:
        field_arguments["default"] = default

    extra: dict[str, Any] = {"declaration": Declaration(**arguments)}
    if shown:
        extra["shown"] = shown
    return Field(json_schema_extra=extra, **field_arguments)


def declaration_of(field: FieldInfo) -> Declaration | None:
    """Return the declaration of an option; None if it has none."""
    extra: Any = field.json_schema_extra
    return extra.get("declaration") if extra else None


class DeclaredTable(Table):
    """A table that cannot be defined unless each of its options has a declaration."""

    @classmethod
    def __pydantic_init_subclass__(cls, **_: Any) -> None:
        # Only a route's options have roles, and then every one of them needs a role.
        has_roles = any(declaration.role for declaration in declarations(cls).values())
        for name, field in cls.model_fields.items():
            declared = declaration_of(field)
            if declared is None or (has_roles and declared.role is None):
                expected = "condition(), filter_() or action()" if has_roles else "option_for()"
                raise TypeError(f"{cls.__name__}.{name} must be declared with {expected}")


@cache
def declarations(table: type[Table]) -> Mapping[str, Declaration]:
    """Return the declarations of `table`'s options by TOML key, in the order of the schema."""
    return {
        field.alias or name: declared
        for name, field in table.model_fields.items()
        if (declared := declaration_of(field))
    }


def keys_with_role(role: Role, table: type[Table]) -> tuple[str, ...]:
    """Return the TOML keys of the options with `role`, except those that only adjust another."""
    declared = declarations(table).items()
    return tuple(key for key, option in declared if option.role is role and not option.is_detail)


def keys_in_use(settings: Table) -> set[str]:
    """Return the TOML keys of the options that the file sets, except to false or an empty value."""
    fields = type(settings).model_fields
    names_in_file = settings.model_fields_set
    return {fields[name].alias or name for name in names_in_file if getattr(settings, name)}


def options_in_python(settings: Table) -> Iterator[str]:
    """Yield the dotted key of each option in use that the C fast path cannot handle.

    It also searches nested tables, but not a listener's routes, which are a `DeclaredTable` of
    their own.
    """
    fields = type(settings).model_fields
    for name in sorted(settings.model_fields_set):
        value = getattr(settings, name)
        field = fields[name]
        key = field.alias or name
        declared = declaration_of(field)
        if declared is not None and declared.in_python and value != field.default:
            yield key

        # Search the option's table, or its list of tables.
        items = value if isinstance(value, tuple) else (value,)
        for item in items:
            if not isinstance(item, Table) or isinstance(item, DeclaredTable):
                break  # The rest of a list, which may be long, is of the same type.
            yield from (f"{key}.{inner_key}" for inner_key in options_in_python(item))
