from meshlb.config.faults.origins import with_file

ORIGINS = {
    "listener[1].routes[7]": ("a.toml", "listener[0].routes[0]"),
    "pool.a": ("a.toml", "pool.a"),
}


def test_each_route_in_a_line_gets_the_number_that_it_has_in_its_file() -> None:
    assert (
        with_file("listener[1].routes[7].path: like listener[1].routes[2]", ORIGINS)
        == "a.toml, listener[0].routes[0].path: like listener[1].routes[2] of the main file"
    )


def test_a_pool_with_a_similar_name_is_not_taken_for_an_included_one() -> None:
    assert with_file("pool.a-b: wrong", ORIGINS) == "pool.a-b: wrong"
