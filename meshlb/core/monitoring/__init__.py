"""Judges from counts whether clients are served, and what to log or post about it."""
