"""Places and moves the sessions that need all processes or nodes to agree, such as rooms."""
