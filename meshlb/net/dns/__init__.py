"""DNS clients: the system's resolver, queries for service discovery, and updates for ACME."""
