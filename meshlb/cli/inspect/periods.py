"""Reads the period of `--since` and `--until` from the ways in which operators type times.

A time without a zone is in UTC, as are all times that meshlb prints. The end of a period includes
the whole day, minute or second that it names, so `--since 03:10 --until 03:10` is one minute.
"""

import re
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from meshlb.cli.exit_codes import CommandUsageError

EXAMPLES: Final = "03:10, 'yesterday 23:50', '2027-01-04 03:10:30', '03:10 local' or 2h"

_UNITS_S: Final = {
    **dict.fromkeys(("s", "sec", "second", "seconds"), 1),
    **dict.fromkeys(("m", "min", "minute", "minutes"), 60),
    **dict.fromkeys(("h", "hour", "hours"), 3_600),
    **dict.fromkeys(("d", "day", "days"), 86_400),
    **dict.fromkeys(("w", "week", "weeks"), 7 * 86_400),
}
_AMOUNT: Final = rf"(\d+(?:\.\d+)?) ?({'|'.join(_UNITS_S)})(?![a-z]) ?"
_AGE: Final = re.compile(rf"-?(?:{_AMOUNT})+(?:ago)?", re.ASCII)
_DAY_AND_TIME: Final = re.compile(
    r"(?P<day>today|yesterday|\d{4}-\d\d-\d\d)?[ T]?"
    r"(?:(?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d)(?P<fraction>[.,]\d+)?)?)?"
    r" ?(?P<zone>Z|UTC|local|[+-]\d\d(?::?\d\d)?|[a-z]+(?:/[\w+-]+)+)?",
    re.ASCII | re.IGNORECASE,
)
_DAYS_AGO: Final = {"today": 0, "yesterday": 1}


class Period(NamedTuple):
    """A span of time that includes both of its ends; None leaves an end open."""

    since: datetime | None
    until: datetime | None


def parse_period(since: str | None, until: str | None, now: datetime) -> Period:
    """Return the period between two texts, in UTC.

    A time of day without a date is the latest one that has passed. If it ends a period that has a
    start, it is the first one after that start, so a period may cross midnight.

    Raises:
        CommandUsageError: a text is not a time, or the period is empty.
    """
    start = None if since is None else _parse("--since", since, now, after=None)[0]
    end = None if until is None else _parse("--until", until, now, after=start)[1]
    if start is not None and start > now:
        raise CommandUsageError(
            f"--since: expected a time in the past, but {since!r} is {start:%Y-%m-%d %H:%M:%S} UTC,"
            f" and it is {now:%Y-%m-%d %H:%M:%S} UTC now"
        )
    if start is not None and end is not None and end < start:
        raise CommandUsageError(
            f"--until: expected a time after --since ({start:%Y-%m-%d %H:%M:%S} UTC), but"
            f" {until!r} is {end:%Y-%m-%d %H:%M:%S} UTC"
        )
    return Period(start, end)


def _parse(
    option: str, text: str, now: datetime, *, after: datetime | None
) -> tuple[datetime, datetime]:
    """Return the first and the last moment that `text` stands for."""
    words = " ".join(text.split())
    try:
        if words.lower() == "now":
            return now, now
        if _AGE.fullmatch(words.lower()):
            amounts = re.findall(_AMOUNT, words.lower())
            age_s = sum(float(number) * _UNITS_S[unit] for number, unit in amounts)
            return (now - timedelta(seconds=age_s),) * 2
        parts = _DAY_AND_TIME.fullmatch(words)
        if parts is not None and (parts["day"] or parts["hour"]):
            return _span_of(parts, now, after)
        detail = ""
    except ZoneInfoNotFoundError:
        detail = ", whose time zone this machine does not know"
    except (ValueError, OverflowError, OSError) as error:
        detail = f" ({error})"
    raise CommandUsageError(f"{option}: expected a time such as {EXAMPLES}; found {text!r}{detail}")


def _span_of(
    parts: re.Match[str], now: datetime, after: datetime | None
) -> tuple[datetime, datetime]:
    """Return the first and the last moment of the day, minute or second in `parts`."""
    zone = _zone_named(parts["zone"] or "UTC")
    first = time.min
    last = time.max
    if parts["hour"]:
        first = time(int(parts["hour"]), int(parts["minute"]), int(parts["second"] or 0))
        last = first.replace(second=int(parts["second"] or 59), microsecond=time.max.microsecond)
    if parts["fraction"]:
        first = last = time.fromisoformat(f"{first}{parts['fraction']}")

    def span_on(day: date) -> tuple[datetime, datetime]:
        # When summer time ends, an hour occurs twice. With `fold`, the span includes both.
        return (
            datetime.combine(day, first, zone).astimezone(UTC),
            datetime.combine(day, last.replace(fold=1), zone).astimezone(UTC),
        )

    today = now.astimezone(zone).date()
    if day_text := (parts["day"] or "").lower():
        if day_text in _DAYS_AGO:
            return span_on(today - timedelta(days=_DAYS_AGO[day_text]))
        return span_on(date.fromisoformat(day_text))
    if after is not None:
        day = after.astimezone(zone).date()
        return span_on(day if span_on(day)[1] >= after else day + timedelta(days=1))
    return span_on(today if span_on(today)[0] <= now else today - timedelta(days=1))


def _zone_named(name: str) -> tzinfo | None:
    """Return a time zone; None stands for that of this machine, as everywhere in `datetime`."""
    if name.lower() == "local":
        return None
    if name.upper() in ("Z", "UTC"):
        return UTC
    if name.startswith(("+", "-")):
        return time.fromisoformat(f"00:00{name}").tzinfo
    return ZoneInfo(name)
