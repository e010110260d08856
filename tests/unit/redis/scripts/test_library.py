import pytest

from meshlb.redis.keys.changes import CommandError
from meshlb.redis.scripts.library import (
    SCRIPT_BYTES_MAX,
    SCRIPTS_MAX,
    TEXTS_BYTES_MAX,
    ScriptCache,
    script_of,
)


def test_scripts_that_are_used_stay_and_those_that_were_loaded_stay_longest() -> None:
    library = ScriptCache()
    loaded, used, unused = (script_of(b"return %d" % number) for number in (-1, -2, -3))
    library.add(loaded, from_script_load=True)
    library.add(used)
    library.add(unused)
    for number in range(SCRIPTS_MAX - 2):
        library.add(script_of(b"return %d" % number))
        assert library.get(used.name.upper()) == used
    assert loaded.name in library
    assert unused.name not in library


def test_a_cache_that_is_full_of_loaded_scripts_takes_a_new_one() -> None:
    library = ScriptCache()
    library.using_undeclared_keys.add(b"dropped while it ran")
    for number in range(SCRIPTS_MAX):
        library.add(script_of(b"return %d" % number), from_script_load=True)
    library.add(new := script_of(b"return -1"))
    assert new.name in library
    assert not library.using_undeclared_keys


def test_long_scripts_are_forgotten_before_they_take_much_memory() -> None:
    library = ScriptCache()
    texts = [b"--%d" % number + b"x" * (SCRIPT_BYTES_MAX - 5) for number in range(200)]
    for text in texts:
        library.add(script_of(text))
    known = [text for text in texts if script_of(text).name in library]
    assert known == texts[-len(known) :]
    assert len(known) == TEXTS_BYTES_MAX // len(texts[-1])


@pytest.mark.parametrize(
    ("line", "is_reading"),
    [
        ("", False),
        ("#!lua\n", False),
        ("#!lua flags=no-writes\n", True),
        ("#!lua flags=allow-oom,no-writes\n", True),
        ("#!lua  flags=\n", False),
    ],
)
def test_the_first_line_of_a_script_may_declare_that_it_changes_nothing(
    line: str, is_reading: bool
) -> None:
    assert script_of(f"{line}return 1".encode()).is_read_only == is_reading


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("#!lua", "Invalid script shebang"),
        ("#!\n", "Unexpected engine in script shebang: #!"),
        ("#!python\n", "Unexpected engine in script shebang: #!python"),
        ("#!lua a=b\n", "Unknown lua shebang option: a=b"),
        ("#!lua flags=no-writes,x\n", "Unexpected flag in script shebang: x"),
    ],
)
def test_an_invalid_shebang_is_refused_as_in_redis(text: str, reason: str) -> None:
    with pytest.raises(CommandError, match=f"^ERR {reason}$"):
        script_of(text.encode())
