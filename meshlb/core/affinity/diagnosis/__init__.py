"""Finds out from samples of requests whether the sticky rules of a pool work."""
