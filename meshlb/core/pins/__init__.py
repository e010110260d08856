"""The replicated stick table: how the nodes agree on each entry, and keep their copies equal.

Read `pin` first, then `claim_machine`. The package `affinity` decides how a request gets its
session key.
"""
