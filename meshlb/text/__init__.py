"""Helpers that parse untrusted text, and that format text safely for people."""
