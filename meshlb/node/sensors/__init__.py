"""Checks whether a node reaches its clients and backends, so that a sick one can give up duties."""
