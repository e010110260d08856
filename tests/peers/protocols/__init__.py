"""The table of docs/protocols.md: each feature with each protocol, at real nodes."""
