"""Keeps the sessions of the proxy that meshlb replaces at their backends."""
