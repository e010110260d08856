"""Reads the configuration of nginx; the entry points are `http.read` and `stream.read`."""
