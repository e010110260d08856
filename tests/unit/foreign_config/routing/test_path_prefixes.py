import pytest

from meshlb.foreign_config.routing.path_prefixes import (
    ALTERNATIVES_MAX,
    Prefix,
    prefix_to_strip,
    prefix_to_strip_for_template,
    prefixes_of,
)


@pytest.mark.parametrize(
    ("pattern", "found"),
    [
        ("/something(/|$)(.*)", [Prefix("/something", rest_group=2)]),
        ("^/api/(.*)$", [Prefix("/api/", rest_group=1)]),
        ("/api/?(.*)", [Prefix("/api", rest_group=1, may_end_mid_segment=True)]),
        ("^/wp-", [Prefix("/wp-", may_end_mid_segment=True)]),
        ("^/api(/.*)?$", [Prefix("/api", rest_group=1)]),
        ("^/login/?$", [Prefix("/login", is_exact=True), Prefix("/login/", is_exact=True)]),
        ("^/login$", [Prefix("/login", is_exact=True)]),
        ("^/(api|auth)/", [Prefix("/api/"), Prefix("/auth/")]),
        ("^/(api|auth)/(.*)", [Prefix("/api/", rest_group=2), Prefix("/auth/", rest_group=2)]),
        (r"^/v1\.0/", [Prefix("/v1.0/")]),
        ("/.*", [Prefix("/")]),
        (r"\.(png|jpg)$", []),
        ("/users/[0-9]+", []),
        ("/a+/b", []),
        ("(", []),
    ],
)
def test_a_pattern_that_means_a_prefix_is_one(pattern: str, found: list[Prefix]) -> None:
    assert prefixes_of(pattern) == found


@pytest.mark.parametrize(
    ("path", "become", "strip"),
    [
        ("/api/", "/", "/api"),
        ("/api", "/api", ""),
        ("/x/y", "/y", "/x"),
        ("/api", "/v1", None),
        ("/", "/", ""),
        ("/a/", "/a", None),
    ],
)
def test_a_rewrite_is_possible_only_by_stripping_a_prefix(
    path: str, become: str, strip: str | None
) -> None:
    assert prefix_to_strip(path, become) == strip


def test_a_template_has_to_name_the_part_below_the_path() -> None:
    assert prefix_to_strip_for_template(Prefix("/api", rest_group=2), "/$2") == "/api"
    assert prefix_to_strip_for_template(Prefix("/api", rest_group=2), r"/\2") == "/api"
    assert prefix_to_strip_for_template(Prefix("/api", rest_group=2), "/$1") is None
    assert prefix_to_strip_for_template(Prefix("/api", rest_group=2), "/new/$2") is None


def test_too_many_alternatives_do_not_become_prefixes() -> None:
    words = "|".join(f"w{number}" for number in range(ALTERNATIVES_MAX))
    assert len(prefixes_of(f"^/({words})")) == ALTERNATIVES_MAX
    assert prefixes_of(f"^/({words}|more)") == []
