"""Detects outages from request counters, and decides what to log or send to webhooks."""
