"""Atomic changes of several keys: by MULTI and EXEC, by scripts, and by single commands."""
