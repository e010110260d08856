"""The logic behind admin routes that is too long for a handler, or keeps state."""
