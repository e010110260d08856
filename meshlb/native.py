"""Whether this process uses the native part of the data plane, and the structs that it shares.

See `proxy.fast_path.loading` for what that part does. Any layer may import this module.
"""

import os
from functools import cache
from importlib.machinery import ExtensionFileLoader
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from types import ModuleType, UnionType
from typing import Any, TypeVar, Union, cast, get_args, get_origin

T = TypeVar("T")

HOW_TO_COMPILE = (
    "install a C compiler and Python's headers (Debian: `apt install gcc python3-dev`), reinstall"
    " meshlb with `MESHLB_NATIVE=1 pip install --force-reinstall --no-cache-dir`, then run"
    " `meshlb upgrade`"
)

_REBUILD = "install meshlb again, so that both are built from the same source"


@cache
def is_compiled() -> bool:
    """Whether the C extension is installed, and `MESHLB_NATIVE=0` does not ask for plain Python."""
    return _is_wanted() and is_installed()


def _is_wanted() -> bool:
    return os.environ.get("MESHLB_NATIVE") != "0"


def is_installed() -> bool:
    """Whether the C extension was compiled for this Python."""
    return find_spec("meshlb.proxy._fast_path") is not None


def c_struct(cls: type[T]) -> type[T]:
    """Store those slots of a class in C that are fields of the struct with its name.

    The structs are in `proxy/native/structs`. The class annotates each field, and its bases have no
    slots. Plain Python leaves the class unchanged.
    """
    struct = getattr(_structs(), cls.__name__, None)
    if struct is None:
        return cls
    slots = vars(cls)["__slots__"]
    body = {name: value for name, value in vars(cls).items() if name not in slots}
    body["__slots__"] = [name for name in slots if name not in vars(struct)]
    made: Any = type(cls.__name__, (struct, *cls.__bases__), body)
    made.__slots__ = slots  # `copy` finds the attributes by this.
    for method in body.values():
        for cell in getattr(method, "__closure__", None) or ():
            if cell.cell_contents is cls:  # The method calls `super()`.
                cell.cell_contents = made
    return cast("type[T]", made)


@cache
def _structs() -> ModuleType | None:
    """Return the module with the types of the structs, which is in the file of the fast path."""
    library = find_spec("meshlb.proxy._fast_path") if _is_wanted() else None
    if library is None or library.origin is None:
        return None
    # The path has no suffix if an installation has replaced the file; see `files.kept_imports`.
    loader = ExtensionFileLoader("meshlb.proxy._structs", library.origin)
    spec = spec_from_file_location(loader.name, loader.path, loader=loader)
    assert spec is not None
    try:
        return module_from_spec(spec)
    except ImportError:
        return None  # Commands work without it, and a node fails when it imports the fast path.


def check_struct(cls: type[Any], fields: str) -> None:
    """Raise `TypeError` unless `cls` has a struct with `fields`, as in `at:float n:int`."""
    if cls.__base__ is not getattr(_structs(), cls.__name__, None):
        raise TypeError(f"the C code expects {cls.__name__} to be a `c_struct`; {_REBUILD}")
    for field in fields.split():
        name, _, expected = field.partition(":")
        check_type(cls, name, expected.replace("_or_none", " | None"))


def check_type(cls: type[Any], name: str, expected: str) -> None:
    """Raise `TypeError` unless the annotation of an attribute fits `expected`, as in `int | None`.

    The C code calls this when it is imported. The type checker holds Python to its annotations.
    """
    declared = (getattr(each, "__annotations__", {}) for each in cls.__mro__)
    found = next((each[name] for each in declared if name in each), None)
    if found is None or not _fits(found, expected.split(" | ")):
        raise TypeError(
            f"the C code expects {cls.__name__}.{name} to be {expected},"
            f" but found {found or 'no annotation'}; {_REBUILD}"
        )


def _fits(annotation: Any, names: list[str]) -> bool:
    """Return whether each value that `annotation` allows has a class with one of `names`."""
    if "object" in names:
        return True
    if isinstance(annotation, str):  # It names classes that cannot be imported there.
        return all(each.partition("[")[0] in names for each in annotation.split(" | "))
    if get_origin(annotation) in (Union, UnionType):
        return all(_fits(each, names) for each in get_args(annotation))
    cls = get_origin(annotation) or getattr(annotation, "__supertype__", annotation)
    bases = (bool,) if cls is bool else getattr(cls, "__mro__", ())
    return any(each.__name__.replace("NoneType", "None") in names for each in bases)
