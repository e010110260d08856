"""Helpers with which the readers turn the rules of other proxies into meshlb's routes."""
