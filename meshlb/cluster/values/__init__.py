"""A member's part of the replicated key-value store; `core.consensus` has the protocol."""
