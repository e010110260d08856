"""Code that can go when the support for a release ends.

legacy_clock    up to 0.3.1    converts their reports of the clock
"""
