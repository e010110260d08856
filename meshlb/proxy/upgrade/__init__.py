"""Moves a data plane's connections to the new process in an upgrade, or keeps serving them."""
