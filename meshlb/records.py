"""`dataclass` as in the standard library, but each method is generated when it is first used.

The standard library compiles some five methods for each class when its module is imported. A node
has hundreds of such classes, needs most of their constructors late or never, and prints or compares
few: generating them took a quarter of its start-up time. Only the type checker enforces `frozen`,
for a dataclass that is frozen at run time takes five times as long to make.
"""

import dataclasses
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from dataclasses import dataclass as dataclass
else:

    def dataclass(cls=None, /, **options):
        """The decorator, with the options of the standard library."""
        return _declare(cls, **options) if cls else lambda cls: _declare(cls, **options)


_ORDER = ("__lt__", "__le__", "__gt__", "__ge__")
_declared: list[type[Any]] = []
"""Classes that `constructors` has yet to look at."""


def constructors() -> Iterator[str]:
    """Generate the remaining constructors, one per step, so that they cause no pause later."""
    while _declared:
        cls = _declared.pop()
        if isinstance(cls.__dict__.get("__init__"), _Unwritten):
            _write(cls, "__init__")
            yield cls.__qualname__


def _declare(
    cls: type[Any],
    *,
    frozen: bool = False,
    eq: bool = True,
    order: bool = False,
    unsafe_hash: bool = False,
    **options: Any,
) -> type[Any]:
    # Without a docstring the standard library makes one of the constructor's signature.
    cls.__doc__ = cls.__doc__ or cls.__name__
    made = dataclasses.dataclass(init=False, repr=False, eq=False, **options)(cls)
    is_hashable = unsafe_hash or (eq and frozen)
    names = ["__init__", "__repr__", *["__eq__"] * eq, *_ORDER * order, *["__hash__"] * is_hashable]
    for name in names:
        if made.__dict__.get(name) is None:
            setattr(made, name, _Unwritten(made, name))
    if eq and not is_hashable and "__hash__" not in made.__dict__:
        made.__hash__ = None  # type: ignore[assignment]  # as for any class with __eq__ alone
    _declared.append(made)
    return made


class _Unwritten:
    """Stands for a method until somebody asks the class or an instance for it."""

    __slots__ = ("_cls", "_name")

    def __init__(self, cls: type[Any], name: str) -> None:
        self._cls = cls
        self._name = name

    def __set_name__(self, owner: type[Any], name: str) -> None:
        """Move to `owner`, a copy of the class that another decorator has made."""
        self._cls = owner
        _declared.append(owner)

    def __get__(self, instance: object, owner: type[Any]) -> Any:
        return _write(self._cls, self._name).__get__(instance, owner)


def _write(cls: type[Any], name: str) -> Any:
    """Have the standard library write one method, for a class with the same fields."""
    namespace = {"__doc__": cls.__name__}
    if hasattr(cls, "__post_init__"):
        namespace["__post_init__"] = cls.__post_init__
    twin = dataclasses.make_dataclass(
        cls.__name__,
        [(field.name, field.type, field) for field in dataclasses.fields(cls)],
        namespace=namespace,
        init=name == "__init__",
        repr=name == "__repr__",
        eq=name in ("__eq__", *_ORDER),
        order=name in _ORDER,
        unsafe_hash=name == "__hash__",
    )
    method = getattr(twin, name)
    method.__qualname__ = f"{cls.__qualname__}.{name}"
    setattr(cls, name, method)
    return method
