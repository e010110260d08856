"""The names in an imported file."""

from meshlb.config.schema.table import LABEL_CHARACTERS_MAX
from meshlb.migration.draft import to_label, unique_label


def test_long_names_are_cut_to_labels_that_still_differ() -> None:
    first = to_label("a" * 2 * LABEL_CHARACTERS_MAX)
    assert first == "a" * LABEL_CHARACTERS_MAX
    assert unique_label(first, {first}) == first[:-2] + "-2"
