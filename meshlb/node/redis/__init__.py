"""Connects the Redis port to the cluster, and to the node's access rules."""
