"""Runs the Lua scripts that Redis clients send with EVAL, in a real Lua interpreter.

Limits on time and memory make every script end, and all its effects are one atomic change.
"""
