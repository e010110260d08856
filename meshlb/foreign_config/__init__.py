"""Reads configurations of other proxies into drafts of listeners, routes and pools.

Each kind of file has a reader (`haproxy`, `nginx`, `keepalived`, `squid`), which knows what the
options of that proxy mean and fills a `draft`; `routing` helps with their rules. `draft` leaves out
what cannot be served, and `toml_text` writes the rest as TOML. An option without a counterpart in
meshlb becomes a note that names its line (`notes`).

`migration` uses the readers for whole files, and `kubernetes` for annotations and snippets. In this
package, `place` usually is a line of the old file, and `instead` is the advice in a note.
"""
