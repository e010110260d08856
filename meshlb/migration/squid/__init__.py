"""Converts a `squid.conf` into forward proxies: its ports, access rules, users and parents.

The result is stricter than Squid in three ways:

- An ACL without a counterpart, such as `time` or `external`, allows nothing, and denies all that it
  might have denied.
- A line that denies domains also denies all requests for bare IP addresses, because Squid looked up
  their names, and meshlb does not.
- Loopback and link-local destinations are refused, unless a `dst` ACL allows them explicitly.
"""
