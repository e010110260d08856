"""The instruction set of the C fast path: its steps, and the request properties they read."""
