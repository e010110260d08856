"""Declares what an option of a route, a listener or a pool is, and for which protocols.

The checks, the warnings, the reference, the admin API, the converters and the plans all read these
declarations, so that none of them has a list of its own. Must not know any option by name.
"""

from collections.abc import Callable, Iterator, Mapping
from enum import Enum, StrEnum, auto
from functools import cache
from typing import Any, Final, TypedDict, Unpack

from pydantic import Field
from pydantic.fields import FieldInfo

from meshlb.config.schema.table import Table
from meshlb.records import dataclass

HTTP: Final = ("http",)
TCP: Final = ("tcp",)
UDP: Final = ("udp",)
FORWARD: Final = ("forward",)
ALL_PROTOCOLS: Final = HTTP + TCP + UDP + FORWARD
"""The values of a listener's `protocol`."""

WITH_POOLS: Final = HTTP + TCP + UDP
"""The protocols whose clients go to a pool."""

REQUIRED: Final = ...
"""The default of an option that has none, as pydantic writes it."""


class Role(StrEnum):
    """What an option of a route is."""

    CONDITION = auto()
    """It decides whether the route takes a request."""
    FILTER = auto()
    """It checks or changes a request or its response, by a module in `proxy/filters/`."""
    ACTION = auto()
    """It decides who responds, by a module in `proxy/actions/`."""


class Elsewhere(Enum):
    """What happens to an option on a listener with a protocol that the option is not for.

    A new option is refused. The milder ways keep the files valid that 0.3.2 accepts.
    """

    REFUSED = auto()
    REFUSED_IF_ON = auto()
    """Only `false` and an empty list are accepted."""
    WARNING = auto()
    IGNORED = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class Declaration:
    """What the schema says about an option, apart from its values.

    Attributes:
        protocols: those of the listeners on which it has an effect.
        role: what it is to a route; None: it belongs to a listener or a pool.
        is_detail: it only adjusts the filter or the action of another option.
        requires: the keys of which a route needs one if it has this option.
        in_python: a plan has no steps for it, so Python carries all requests that it applies to.
        elsewhere: what happens to a listener's option with another protocol. A pool's options are
            then ignored, because listeners of several protocols may share the pool.
        advice: what to do if it is refused there.
        not_forward: the reason for which a forward proxy refuses it, whatever `elsewhere` says.
    """

    protocols: tuple[str, ...]
    role: Role | None = None
    is_detail: bool = False
    requires: tuple[str, ...] = ()
    in_python: bool = False
    elsewhere: Elsewhere = Elsewhere.REFUSED
    advice: str = "remove it"
    not_forward: str = ""


class _Arguments(TypedDict, total=False):
    """Arguments of pydantic's `Field` and of `Declaration`; `shown` is the default in words."""

    alias: str
    default_factory: Callable[[], Table]
    repr: bool
    shown: str
    in_python: bool


class _RouteArguments(_Arguments, total=False):
    is_detail: bool
    requires: tuple[str, ...]


class _ProtocolArguments(_Arguments, total=False):
    elsewhere: Elsewhere
    advice: str
    not_forward: str


def condition(default: object = None, **arguments: Unpack[_RouteArguments]) -> Any:
    """Return the field of a condition of an HTTP route."""
    return _field(default, protocols=HTTP, role=Role.CONDITION, **arguments)


def filter_(default: object = None, **arguments: Unpack[_RouteArguments]) -> Any:
    """Return the field of a filter of an HTTP route."""
    return _field(default, protocols=HTTP, role=Role.FILTER, **arguments)


def action(default: object = None, **arguments: Unpack[_RouteArguments]) -> Any:
    """Return the field of an action of an HTTP route."""
    return _field(default, protocols=HTTP, role=Role.ACTION, **arguments)


def option_for(
    protocols: tuple[str, ...], default: object = None, **arguments: Unpack[_ProtocolArguments]
) -> Any:
    """Return the field of an option of a listener or a pool."""
    return _field(default, protocols=protocols, **arguments)


def _field(default: object, *, shown: str = "", **given: Any) -> Any:
    of_field: dict[str, Any] = {
        key: given.pop(key) for key in ("alias", "default_factory", "repr") if key in given
    }
    if "default_factory" not in of_field:
        of_field["default"] = default
    extra: dict[str, Any] = {"declaration": Declaration(**given)}
    if shown:
        extra["shown"] = shown
    return Field(json_schema_extra=extra, **of_field)


def declaration_of(field: FieldInfo) -> Declaration | None:
    """Return the declaration of an option; None if it has none."""
    extra: Any = field.json_schema_extra
    return extra.get("declaration") if extra else None


class DeclaredTable(Table):
    """A table that cannot be defined unless each of its options has a declaration."""

    @classmethod
    def __pydantic_init_subclass__(cls, **_: Any) -> None:
        has_roles = any(each.role for each in declarations(cls).values())
        for name, field in cls.model_fields.items():
            declared = declaration_of(field)
            if declared is None or (has_roles and declared.role is None):
                expected = "condition(), filter_() or action()" if has_roles else "option_for()"
                raise TypeError(f"{cls.__name__}.{name} must be declared with {expected}")


@cache
def declarations(table: type[Table]) -> Mapping[str, Declaration]:
    """Return the declarations in `table` by the keys of the file, in the order of the schema."""
    return {
        field.alias or name: declared
        for name, field in table.model_fields.items()
        if (declared := declaration_of(field))
    }


def keys_with(role: Role, table: type[Table]) -> tuple[str, ...]:
    """Return the keys of the options that have `role`, without those for details."""
    declared = declarations(table).items()
    return tuple(key for key, each in declared if each.role is role and not each.is_detail)


def keys_in_use(settings: Table) -> set[str]:
    """Return the keys of the options that the file gives, unless they are off or empty."""
    fields = type(settings).model_fields
    given = settings.model_fields_set
    return {fields[name].alias or name for name in given if getattr(settings, name)}


def options_in_python(settings: Table) -> Iterator[str]:
    """Yield the options in use that need Python, at any depth; for a listener, without routes."""
    fields = type(settings).model_fields
    for name in sorted(settings.model_fields_set):
        value = getattr(settings, name)
        field = fields[name]
        key = field.alias or name
        declared = declaration_of(field)
        if declared is not None and declared.in_python and value != field.default:
            yield key
        for part in value if isinstance(value, tuple) else (value,):
            if not isinstance(part, Table) or isinstance(part, DeclaredTable):
                break  # The rest of a list, which may be long, is of the same type.
            yield from (f"{key}.{inner}" for inner in options_in_python(part))
