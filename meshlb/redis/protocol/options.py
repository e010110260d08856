"""Splits the arguments of a command into its options, such as `LIMIT 0 10` and `ALPHA`."""

from collections.abc import Iterator, Mapping, Sequence


def options_in(words: Sequence[bytes], value_counts: Mapping[bytes, int]) -> Iterator[list[bytes]]:
    """Yield each option as its name in capitals and its values, for a `match` statement.

    `value_counts` has the number of values of each option that takes any. The last option may lack
    some. The time is linear, because a request may repeat an option a hundred thousand times.
    """
    index = 0
    while index < len(words):
        name = words[index].upper()
        next_index = index + 1 + value_counts.get(name, 0)
        yield [name, *words[index + 1 : next_index]]
        index = next_index
