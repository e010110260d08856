"""Code that can go when the support for a release ends.

legacy_status    up to 0.2.0    derives the findings that their status lacks
legacy_views     up to 0.4.1    derives the fields that their backends lack
"""
