"""Makes the functions of a busy node raise, one at a time, and judges the cost: `make bugs`."""
