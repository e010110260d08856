"""Spreads load over processes and nodes: rate limits, and closing connections to rebalance them."""
