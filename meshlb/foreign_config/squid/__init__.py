"""Reads a `squid.conf`: its ports, access rules, users and parents."""
