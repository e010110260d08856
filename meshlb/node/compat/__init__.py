"""Code that can go when the support for a release ends.

downgrade_warnings    up to 0.4.1    says which clients would suffer from a downgrade
"""
