"""Imports Kubernetes Ingress objects; `objects.read` is the entry point."""
