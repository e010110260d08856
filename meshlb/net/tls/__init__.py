"""TLS towards clients, backends and the other nodes of the cluster."""
