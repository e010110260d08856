"""Discovers backends and their addresses at run time, from DNS and from Kubernetes."""
