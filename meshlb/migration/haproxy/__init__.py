"""Converts `haproxy.cfg` for `meshlb import`; the entry point is in `sections`."""
