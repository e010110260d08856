"""Parsers and serialisers for the protocols of clients and backends. They do no I/O.

They cover HTTP and what it carries, PROXY headers, and the start of a TLS handshake. The protocol
between meshlb's own nodes is in `wire`.
"""
