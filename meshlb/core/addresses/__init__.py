"""Floating addresses: which member holds which address, and for how long.

This package handles the leases of addresses that a majority of the voters grants to a member, and
spreads the addresses over the members. `meshlb.net` configures an address on an interface, and
announces it to the neighbours.
"""
