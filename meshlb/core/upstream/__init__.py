"""Picks backends for new sessions, and judges their health and warmth."""
