"""Mutation tests: put one small bug at a time into meshlb, and see whether a test fails."""
