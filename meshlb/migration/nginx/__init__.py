"""A stub for running nodes of 0.3.0 and 0.3.1; the reader is `foreign_config.nginx`."""
