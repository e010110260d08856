"""The Redis commands, in one file for each subject; `dispatch` looks them up and runs them.

Wherever possible, a command on keys does no I/O itself. It returns a plan: pure functions from what
its keys hold to their new content and a reply. See `meshlb.redis.keys.changes`.
"""
