"""A small authoritative name server, which only knows the names that are delegated to the nodes.

This package has the DNS messages, the sockets, and the rate limits that keep others from using it
for amplification attacks. The caller decides which addresses a name resolves to.
"""
