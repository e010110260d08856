"""The protocol between cluster members, as bytes: messages, handshake, encryption, limits."""
