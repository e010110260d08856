"""A compatibility package for running nodes of releases 0.3.0 and 0.3.1.

The reader of nginx configurations is `foreign_config.nginx`.
"""
