"""Holds, buffers and limits the bodies of requests and responses."""
