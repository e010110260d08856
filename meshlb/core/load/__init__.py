"""Limits, queues and spreads the load that clients put on the nodes."""
