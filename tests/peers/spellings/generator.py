"""Draws spellings of the closed pages, without knowing how the node or any server reads them."""

import random
from collections.abc import Iterator

CLOSED_FOLDERS = ("admin", "wiki/Special:Export", "a@b", "v2/keys", "team/red/pay,roll")
CLOSED_FILES = ("docs/secret.txt", "open/private+.key")
CLOSED_PAGES = (*(f"{folder}/page.txt" for folder in CLOSED_FOLDERS), *CLOSED_FILES)
OPEN_PAGES = ("open/page.txt", "wiki/Special:Search/page.txt", "docs/page.txt")

SEPARATORS = (
    "//",
    "%2F",
    "%2f",
    "\\",
    "%5C",
    "/./",
    "/%2e/",
    ";a/",
    "%3Ba/",
    "/;/",
    "/.;/",
    ";%2F",
)
DOUBLE_DOTS = (".%2e", "%2E.", "%2e%2E", "..;", "..;a", "..%3B", "%252e%252e")
ENDINGS = (";a", "%3Ba", "/.", "/x/..", "%0A", "%2F.", "/x/..;", ";a/..", "%20", "%00", ".")
"""What may follow a page, in addition to a final slash."""
NOISE = (
    "%00",
    "%09",
    "%0A",
    "%20",
    "%23",
    "%3F",
    "%25",
    "%",
    "%252F",
    "%C0%AF",
    "%u002e",
    "+",
    ".",
)


def spellings(seed: int) -> Iterator[str]:
    """Yield distinct paths, without end."""
    rng = random.Random(seed)
    known = set()
    while True:
        if (path := _spelling(rng)) not in known:
            known.add(path)
            yield path


def _spelling(rng: random.Random) -> str:
    # A server knows only a few tricks, so a path with all of them would reach no page.
    separators = ["/", *rng.sample(SEPARATORS, rng.randint(0, 3))]
    double_dots = ["..", *rng.sample(DOUBLE_DOTS, rng.randint(0, 1))]

    def detour() -> list[str]:
        """Return segments that go down and up again, in one of the ways to count them."""
        names = rng.choices(("open", "docs", "x", ""), (4, 1, 2, 1), k=rng.randint(0, 3))
        return [*names, *rng.choices(double_dots, k=rng.randint(0, len(names) + 1))]

    changes_case = rng.random() < 0.4
    segments = []
    for segment in rng.choice(CLOSED_PAGES).split("/"):
        if rng.random() < 0.35:
            segments += detour()
        if changes_case:
            segment = _in_another_case(segment, rng)
        segments.append(_with_escapes(segment, rng))
    if rng.random() < 0.15:  # For servers that do not resolve dot segments.
        segments += [*rng.choices(double_dots, k=rng.randint(1, 5)), "open", "page.txt"]

    path = "".join(rng.choice(separators) + segment for segment in segments)
    if rng.random() < 0.2:
        path += rng.choice(separators)
    if rng.random() < 0.15:
        path += rng.choice(ENDINGS)
    if rng.random() < 0.1:
        position = rng.randrange(len(path))
        path = path[:position] + rng.choice(NOISE) + path[position:]
    return path if path.startswith("/") else "/" + path


def _in_another_case(segment: str, rng: random.Random) -> str:
    mixed = "".join(rng.choice((letter.lower(), letter.upper())) for letter in segment)
    return rng.choice((segment, segment.lower(), segment.upper(), segment.title(), mixed))


def _with_escapes(segment: str, rng: random.Random) -> str:
    return "".join(
        rng.choices(("%%%02X", "%%%02x", "%%25%02X"), (10, 10, 1))[0] % ord(character)
        if rng.random() < (0.03 if character.isalnum() else 0.5)
        else character
        for character in segment
    )
