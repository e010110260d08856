"""The content of Redis keys, and how it is stored in the cluster's replicated key-value store."""
