"""Code that can go when the support for a release ends.

nginx_snippets    up to 0.3.1    reads the snippets of a running node after an installation
"""
