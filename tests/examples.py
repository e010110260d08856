"""How many examples a property gets whose examples are costly."""

from hypothesis import settings


def examples(count: int, *, in_search: int) -> settings:
    """Return settings with `count` examples, or `in_search` in the profile that draws new ones."""
    is_search = settings.get_current_profile_name() == "search"
    return settings(max_examples=in_search if is_search else count)
