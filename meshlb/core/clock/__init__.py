"""Time that survives wrong wall clocks: across a restart, in a cluster, and in expiry times.

`ticks` has the moments of periodic work.
"""
