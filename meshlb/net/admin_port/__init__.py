"""The sockets and TLS of the admin API, which a node opens before it loads that API."""
