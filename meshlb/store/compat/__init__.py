"""Code that can go when the support for a release ends.

long_version_pins    up to 0.9.0    rewrites the pins that they stored with too long a name
"""
