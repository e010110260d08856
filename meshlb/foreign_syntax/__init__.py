"""Reads the text of other proxies, for `migration` and for the snippets that `kubernetes` serves.

Nothing here builds a configuration, so a node loads this package but none of the importers.
"""
