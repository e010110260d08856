"""The Prometheus metrics of a node."""
