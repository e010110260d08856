"""Authenticates clients of routes and forward proxies, by password or by a login service."""
