"""The path at which running nodes of releases up to 0.3.1 import `compat.nginx_snippets`."""

from meshlb.migration.compat.nginx_snippets import read as read
