import copy
import dataclasses
import inspect
import pickle
from dataclasses import field

import pytest

from meshlb.records import dataclass, generate_constructors


@dataclass(frozen=True, slots=True, order=True)
class Point:
    x: int
    tags: tuple[str, ...] = field(default_factory=tuple)
    z: int = field(default=3, kw_only=True)


@dataclass(slots=True)
class Counted:
    """Counts itself."""

    made: int = 0

    def __post_init__(self) -> None:
        self.made += 1


@dataclass(slots=True)
class Named(Counted):
    name: str = ""


def test_a_record_behaves_like_a_standard_dataclass() -> None:
    point = Point(1, ("a",), z=4)
    assert repr(point) == "Point(x=1, tags=('a',), z=4)"
    assert point == Point(1, ("a",), z=4) != Point(1)
    assert hash(point) == hash(Point(1, ("a",), z=4))
    assert sorted([Point(2), Point(1)]) == [Point(1), Point(2)]
    assert dataclasses.replace(point, x=5) == Point(5, ("a",), z=4)
    assert dataclasses.asdict(Point(1)) == {"x": 1, "tags": (), "z": 3}
    assert not hasattr(point, "__dict__")


def test_a_copy_equals_its_original_before_any_other_method_was_used() -> None:
    @dataclass(slots=True)
    class Fresh:
        x: int

    one, other = Fresh.__new__(Fresh), Fresh.__new__(Fresh)
    one.x = other.x = 1
    assert one == other
    assert copy.copy(one) == one
    assert pickle.loads(pickle.dumps(Point(1))) == Point(1)


def test_fields_and_post_init_are_inherited() -> None:
    assert Named(1, "a") == Named(made=1, name="a")
    assert Named(1).made == 2


def test_a_mutable_record_is_unhashable() -> None:
    with pytest.raises(TypeError, match="unhashable"):
        hash(Counted())


def test_a_wrong_call_names_the_class_and_what_it_lacks() -> None:
    with pytest.raises(TypeError, match=r"Point\.__init__\(\) missing .* 'x'"):
        Point()  # type: ignore[call-arg]  # that is what is tested


def test_a_constructor_shows_its_arguments() -> None:
    @dataclass
    class Shown:
        x: int
        y: int = 2

    assert str(inspect.signature(Shown)) == "(x: int, y: int = 2) -> None"


def test_constructors_that_nobody_has_used_are_written_one_a_step() -> None:
    @dataclass
    class Used:
        x: int

    @dataclass
    class Unused:
        x: int

    Used(1)
    written = [name.rpartition(".")[2] for name in generate_constructors()]
    assert "Unused" in written
    assert "Used" not in written
    assert list(generate_constructors()) == []
    assert Unused(1).x == 1
