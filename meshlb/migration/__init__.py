"""Converts configurations of other proxies into one for meshlb: `meshlb import`.

`convert` is the entry point. It chooses the reader for the old proxy: `haproxy`, `nginx`,
`keepalived` or `squid`, or `ingress`, which translates Kubernetes objects as a running node does.
A reader fills a `draft` of the new configuration, with the help of `routing` for the rules that
match requests, and `toml_text` writes it. In this package, "the old proxy" and "the old file" are
what is being imported, and an attribute `place` usually is a position in that file.

Every line is either converted or listed in a note for the operator, except those in
`no_effect`. Paths and rules keep their meaning and their order:

* nginx's `location /api` also matches `/apiary`, so it becomes `path = "/api*"`.
* Regular expressions stay as they are, with their groups. The usual forms of `(?!…)` are
  converted; other lookarounds, and backreferences, get a note.
* The conditions of an `if`, a `map` or a `geo` become those of a route.
* If several rate limits applied, the route's `limit` is the strictest of them.
* Stickiness without a time limit gets a `ttl` of a day, and a comment in the new file.
"""
