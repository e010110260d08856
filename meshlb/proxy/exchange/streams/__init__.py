"""Ends long responses, such as event streams, when their clients have to change their backend."""
