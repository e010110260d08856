"""Code that can go when the support for a release ends.

legacy_findings    up to 0.4.1    matches their mutes and alerts, which have other ids
"""
