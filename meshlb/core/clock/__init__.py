"""Clocks for expiry times that survive wrong wall clocks, across a restart and in a cluster.

Two helpers live here too: `ticks` aligns periodic work, and `timers` keeps a timer for each key.
"""
