"""Finds the other members, and acts on the changes that `core.membership` reports."""
