"""Holds bodies between slow clients and backends that must not wait for them."""
