"""Counts, logs and samples requests."""
