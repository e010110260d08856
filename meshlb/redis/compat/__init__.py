"""Code that can go when the support for a release ends.

dated_chunks    up to 0.10.0    rewrites the streams whose older entries they would delete
"""
