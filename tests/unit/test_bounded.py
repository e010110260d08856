from meshlb.bounded import cache, cache_key, keep_newest


def test_a_full_cache_keeps_only_the_new_key() -> None:
    table, keys = {}, set()
    for key in "abc":
        assert cache(table, key, key.upper(), 2) == key.upper()
        cache_key(keys, key, 2)
    assert (table, keys) == ({"c": "C"}, {"c"})


def test_a_full_table_loses_the_key_that_was_stored_longest_ago() -> None:
    table = {}
    for number, key in enumerate("abbac"):
        keep_newest(table, key, number, 2)
    assert table == {"a": 3, "c": 4}
