"""The state that all clients of one listener share."""
