"""Load control: rate limits, the overload queue, and rebalancing of clients and sessions."""
