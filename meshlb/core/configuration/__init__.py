"""The settings on which all nodes agree: the pushed file, secrets and certificates."""
