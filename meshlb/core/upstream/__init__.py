"""Load-balancing policies, the rise and fall of health checks, and slow start."""
