"""`SortedKeys` gives the same ranges as sorting a set."""

import random

from meshlb.store.pins.sorted_keys import SortedKeys


def test_ranges_match_a_sorted_set_while_keys_come_and_go() -> None:
    rng = random.Random(1)
    keys, model = SortedKeys(), set[bytes]()

    def any_key() -> bytes:
        return bytes([rng.choice([0, 1, 2, 128, 255]), rng.randrange(40)])

    for _ in range(300):
        new = sorted({any_key() for _ in range(5)} - model, reverse=True)
        keys.add(new)
        model.update(new)
        first, last = sorted([any_key(), any_key()])
        model -= {key for key in sorted(model) if first <= key <= last and rng.random() < 0.1}
        keys.prune(first, last, kept=model)

        after = rng.choice([None, b"", any_key()])
        upto = rng.choice([None, any_key()])
        limit = rng.randrange(60)
        expected = [key for key in sorted(model) if (after or b"") < key <= (upto or key)]
        assert keys.between(after, upto, limit) == expected[:limit]
        assert len(keys) == len(model)
