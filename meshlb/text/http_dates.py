"""Parses the dates in HTTP fields (RFC 9110 5.6.7)."""

from calendar import timegm
from email.utils import parsedate_to_datetime


def unix_time_of(date: str) -> int:
    """Return an HTTP date in seconds since 1970; a date without a zone is in UTC.

    Raises:
        ValueError, OverflowError: the date is invalid.
    """
    # `timestamp()` would take a date without a zone, such as the asctime form, for local time.
    return timegm(parsedate_to_datetime(date).utctimetuple())
