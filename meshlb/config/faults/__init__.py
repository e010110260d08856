"""Turns configuration errors (faults) into messages: with file, line, and a correction."""
