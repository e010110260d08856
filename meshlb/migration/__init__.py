"""Converts configurations of other proxies into one for meshlb: `meshlb import`.

`convert` is the entry point. It chooses the reader for the old proxy: one of those in
`foreign_config`, or `ingress`, which translates Kubernetes Ingress objects as a running node does.

Every line is either converted or listed in a note for the operator, except those in
`foreign_config.no_effect`. Paths and rules keep their meaning and their order:

* nginx's `location /api` also matches `/apiary`, so it becomes `path = "/api*"`.
* Regular expressions stay as they are, with their groups. The usual forms of `(?!…)` are
  converted; other lookarounds, and backreferences, get a note.
* The conditions of an `if`, a `map` or a `geo` become those of a route.
* If several rate limits applied, the route's `limit` is the strictest of them.
* Stickiness without a time limit gets a `ttl` of a day, and a comment in the new file.
"""
