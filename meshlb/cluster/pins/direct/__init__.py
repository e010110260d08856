"""Pins that need no claim: ids that backends issue, and keys that all members hash alike."""
