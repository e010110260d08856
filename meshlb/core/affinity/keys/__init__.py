"""Finds the session key of a request or a connection, by the sticky rules of its pool."""
