"""Reads and writes the load-balancer cookie."""
