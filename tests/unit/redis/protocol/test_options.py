from meshlb.redis.protocol.options import options_in


def test_an_option_gets_its_values_as_they_are_and_the_last_may_lack_some() -> None:
    words = b"get alpha Alpha limit 0".split()
    options = [*options_in(words, {b"GET": 1, b"LIMIT": 2})]
    assert options == [[b"GET", b"alpha"], [b"ALPHA"], [b"LIMIT", b"0"]]
