"""Gets a request its backend and a connection to it, and tries again after a failure."""
