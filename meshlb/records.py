"""`dataclass` as in the standard library, but each method is generated when it is first used.

The standard library compiles some five methods for each class when its module is imported. A node
has hundreds of such classes, needs most of their constructors late or never, and prints or compares
few of them. Generating all methods up front would take a quarter of its start-up time.

Only the type checker enforces `frozen`, because an instance that is frozen at run time takes five
times as long to create.
"""

import dataclasses
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from dataclasses import dataclass as dataclass
else:

    def dataclass(cls=None, /, **options):
        """Declare a dataclass; the options are those of the standard library."""
        return _declare(cls, **options) if cls else lambda cls: _declare(cls, **options)


_ORDER_METHODS = ("__lt__", "__le__", "__gt__", "__ge__")
_declared: list[type[Any]] = []
"""The classes that `generate_constructors` has yet to visit."""


def generate_constructors() -> Iterator[str]:
    """Generate the remaining constructors, so that they cause no pause later.

    Yield the name of each class after its constructor was generated.
    """
    while _declared:
        cls = _declared.pop()
        if isinstance(cls.__dict__.get("__init__"), _LazyMethod):
            _generate_method(cls, "__init__")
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
    """Make `cls` a dataclass whose methods are placeholders, generated at their first use."""
    # Without a docstring the standard library makes one of the constructor's signature.
    cls.__doc__ = cls.__doc__ or cls.__name__
    declared = dataclasses.dataclass(init=False, repr=False, eq=False, **options)(cls)
    is_hashable = unsafe_hash or (eq and frozen)
    method_names = ["__init__", "__repr__"]
    if eq:
        method_names += ["__eq__"]
    if order:
        method_names += _ORDER_METHODS
    if is_hashable:
        method_names += ["__hash__"]
    for name in method_names:
        if declared.__dict__.get(name) is None:  # A method that the class defines itself stays.
            setattr(declared, name, _LazyMethod(declared, name))
    if eq and not is_hashable and "__hash__" not in declared.__dict__:
        declared.__hash__ = None  # type: ignore[assignment]  # as for any class with __eq__ alone
    _declared.append(declared)
    return declared


class _LazyMethod:
    """A descriptor that stands in for a method, and generates it at the first access."""

    __slots__ = ("_cls", "_name")

    def __init__(self, cls: type[Any], name: str) -> None:
        self._cls = cls
        self._name = name

    def __set_name__(self, owner: type[Any], name: str) -> None:
        """Move to `owner`, a copy of the class that another decorator has made."""
        self._cls = owner
        _declared.append(owner)

    def __get__(self, instance: object, owner: type[Any]) -> Any:
        return _generate_method(self._cls, self._name).__get__(instance, owner)


def _generate_method(cls: type[Any], name: str) -> Any:
    """Generate the method `name`, set it on `cls`, and return it.

    The standard library generates it for a temporary class with the same fields.
    """
    namespace = {"__doc__": cls.__name__}
    if hasattr(cls, "__post_init__"):
        namespace["__post_init__"] = cls.__post_init__
    twin = dataclasses.make_dataclass(
        cls.__name__,
        [(field.name, field.type, field) for field in dataclasses.fields(cls)],
        namespace=namespace,
        init=name == "__init__",
        repr=name == "__repr__",
        eq=name in ("__eq__", *_ORDER_METHODS),
        order=name in _ORDER_METHODS,
        unsafe_hash=name == "__hash__",
    )
    method = getattr(twin, name)
    method.__qualname__ = f"{cls.__qualname__}.{name}"
    setattr(cls, name, method)
    return method
