"""Who takes a free address, and who gives one away."""

from meshlb.core.addresses.spread import assign_free_addresses, surplus_addresses

ALL = ("1", "2", "3")


def test_addresses_are_spread_evenly():
    able = dict.fromkeys("abc", ALL)
    assert sorted(assign_free_addresses(ALL, able, {}).values()) == ["a", "b", "c"]
    left = {"a": ("1",), "b": ("2",)}
    assert assign_free_addresses(["3"], {"a": ALL, "b": ALL}, left)["3"] in "ab"
    assert assign_free_addresses(["3"], {"a": ALL, "b": ALL}, {"a": ("1", "2")}) == {"3": "b"}


def test_each_member_takes_only_what_it_can_have():
    assert assign_free_addresses(["1", "3"], {"a": ("1",), "b": ("3",)}, {}) == {"1": "a", "3": "b"}
    assert assign_free_addresses(["4"], {"a": ALL}, {}) == {}


def test_a_member_with_two_more_addresses_than_another_gives_one_up():
    able = dict.fromkeys("abc", ALL)
    held = {"a": ("1", "2"), "b": ("3",)}
    assert surplus_addresses("a", able, held) == ("1", "2")
    assert surplus_addresses("b", able, held) == ()
    assert surplus_addresses("a", able, {"a": ("1",), "b": ("2",), "c": ("3",)}) == ()
    assert surplus_addresses("a", {"a": ALL, "b": ("2",)}, {"a": ALL}) == ("2",), (
        "b can have only this one"
    )


def test_only_one_of_several_overloaded_members_gives_an_address_up():
    able = dict.fromkeys("abc", ("1", "2", "3", "4"))
    held = {"a": ("1", "2"), "b": ("3", "4")}
    assert (surplus_addresses("a", able, held), surplus_addresses("b", able, held)) == (
        ("1", "2"),
        (),
    )


def test_a_busier_member_on_another_network_does_not_keep_addresses_from_spreading():
    able = {"a": ALL, "b": ("4", "5"), "c": ("4", "5")}
    held = {"a": ALL, "b": ("4", "5")}
    assert [surplus_addresses(name, able, held) for name in "abc"] == [(), ("4", "5"), ()]
