"""Reads a `squid.conf`: its ports, access rules, users and parents.

The result is stricter than Squid in three ways. An ACL without a counterpart, such as `time` or
`external`, allows nothing, and denies all that it might have denied. A line that denies domains
also denies all requests for bare addresses, whose names Squid looked up. Loopback and link-local
destinations are refused, unless a `dst` ACL allows them explicitly.
"""
