"""Says whether this process uses the C fast path, and stores Python attributes in its structs.

The fast path is the C code that handles ordinary traffic. Any layer may import this module.
"""

import os
from annotationlib import Format, ForwardRef, get_annotations
from functools import cache
from importlib.machinery import ExtensionFileLoader
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from types import ModuleType, UnionType
from typing import Any, TypeAliasType, cast, get_args, get_origin

HOW_TO_COMPILE = (
    "install a C compiler and Python's headers (Debian: `apt install gcc libc6-dev`), reinstall"
    " meshlb with `MESHLB_NATIVE=1 pip install --force-reinstall --no-cache-dir`, then run"
    " `meshlb upgrade`"
)

_REINSTALL_ADVICE = "install meshlb again, so that both are built from the same source"


@cache
def is_compiled() -> bool:
    """Whether the C extension is installed, and `MESHLB_NATIVE=0` does not ask for plain Python."""
    return _is_wanted() and is_installed()


def _is_wanted() -> bool:
    """Return whether the environment allows the C extension."""
    return os.environ.get("MESHLB_NATIVE") != "0"


def is_installed() -> bool:
    """Whether the C extension was compiled for this Python."""
    return find_spec("meshlb.proxy._fast_path") is not None


def c_struct[T](cls: type[T]) -> type[T]:
    """Decorate a class so that the C code can access its attributes as the fields of a struct.

    The struct has the name of the class, and is defined in `proxy/native/structs`. The class is
    rebuilt on top of the struct's type, which stores those of its `__slots__` that are fields. The
    class has to annotate each field, and its bases must have no slots. Without the C extension, the
    class is returned unchanged.
    """
    struct = getattr(_structs(), cls.__name__, None)
    if struct is None:
        return cls

    slots = vars(cls)["__slots__"]
    body = {name: value for name, value in vars(cls).items() if name not in slots}
    body["__slots__"] = [name for name in slots if name not in vars(struct)]
    rebuilt: Any = type(cls.__name__, (struct, *cls.__bases__), body)
    rebuilt.__slots__ = slots  # `copy` finds the attributes by this list, so it needs all of them.

    # A method that calls `super()` has its class in a closure cell; put the new class there.
    for method in body.values():
        for cell in getattr(method, "__closure__", None) or ():
            if cell.cell_contents is cls:
                cell.cell_contents = rebuilt
    return cast("type[T]", rebuilt)


@cache
def _structs() -> ModuleType | None:
    """Return the module with the types of the structs; None without the C extension.

    It is a second module in the shared library of the fast path.
    """
    library = find_spec("meshlb.proxy._fast_path") if _is_wanted() else None
    if library is None or library.origin is None:
        return None
    # Name the loader explicitly: the path has no suffix if an installation has replaced the file,
    # and the node loads it from the snapshot that it keeps of its own program.
    loader = ExtensionFileLoader("meshlb.proxy._structs", library.origin)
    spec = spec_from_file_location(loader.name, loader.path, loader=loader)  # type: ignore[arg-type]  # typeshed wants `load_module`
    assert spec is not None
    try:
        return module_from_spec(spec)
    except ImportError:
        return None  # Commands work without it, and a node fails when it imports the fast path.


def check_struct(cls: type[Any], fields: str) -> None:
    """Raise `TypeError` unless `cls` is a `c_struct` whose annotations match `fields`.

    `fields` has names and types, as in `at:float n:int`.
    """
    if cls.__base__ is not getattr(_structs(), cls.__name__, None):
        raise TypeError(
            f"the C code expects {cls.__name__} to be a `c_struct`; {_REINSTALL_ADVICE}"
        )
    for field in fields.split():
        name, _, expected = field.partition(":")
        check_type(cls, name, expected.replace("_or_none", " | None"))


def check_type(cls: type[Any], name: str, expected: str) -> None:
    """Raise `TypeError` unless the annotation of an attribute fits `expected`, as in `int | None`.

    The C code calls this when it is imported. Checking the annotation is enough, because the type
    checker ensures that the Python code stores nothing else.
    """
    declared = (get_annotations(base, format=Format.FORWARDREF) for base in cls.__mro__)
    annotation = next((by_name[name] for by_name in declared if name in by_name), None)
    if annotation is None or not _fits(annotation, expected.split(" | ")):
        raise TypeError(
            f"the C code expects {cls.__name__}.{name} to be {expected},"
            f" but found {annotation or 'no annotation'}; {_REINSTALL_ADVICE}"
        )


def _fits(annotation: Any, names: list[str]) -> bool:
    """Return whether each value that `annotation` allows is an instance of a class in `names`."""
    if "object" in names:
        return True
    if isinstance(annotation, ForwardRef):  # Its classes cannot be imported there.
        options = annotation.__forward_arg__.split(" | ")
        return all(option.partition("[")[0] in names for option in options)
    if isinstance(annotation, TypeAliasType):
        return _fits(annotation.__value__, names)
    if isinstance(annotation, UnionType):
        return all(_fits(option, names) for option in get_args(annotation))

    # Reduce `list[int]` to `list`, and a `NewType` to its base type.
    cls = get_origin(annotation) or getattr(annotation, "__supertype__", annotation)
    # `bool` is a subclass of `int`, but is not accepted as one.
    bases = (bool,) if cls is bool else getattr(cls, "__mro__", ())
    return any(base.__name__.replace("NoneType", "None") in names for base in bases)
