"""Converts the configurations of other proxies into drafts of listeners, routes and pools.

Each kind of file has a reader (`haproxy`, `nginx`, `keepalived`, `squid`), which knows what the
options of that proxy mean. It fills a draft of the new configuration, with the help of `routing`
for the rules that match requests. The module `draft` then leaves out what cannot be served, and
`toml_text` writes the rest as TOML. An option without a counterpart in meshlb becomes a note to the
user, with its line number and advice on what to do instead (`notes`).

`migration` uses the readers for whole files, and `kubernetes` for annotations and snippets. In this
package, "the old proxy" and "the old file" are what is being imported, and an attribute `place`
usually is a position in that file.
"""
