"""Formats a duration for people, such as `12.3 ms` or `4.5 s`."""


def duration(seconds: float | None) -> str:
    """Format `seconds` in a suitable unit; return a dash for None."""
    if seconds is None:
        return "–"
    if seconds < 0.9995:  # Anything more would be rounded to `1e+03 ms`.
        return f"{seconds * 1000:.3g} ms"
    return f"{seconds:.3g} s" if seconds < 100 else f"{seconds:,.0f} s"
