"""Finds the session keys and ids that a backend issues in its responses."""
