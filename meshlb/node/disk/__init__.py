"""Looks after the node's files on disk, and sets damaged ones aside."""
