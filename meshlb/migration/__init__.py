"""Converts configurations of other proxies into one for meshlb: `meshlb import`.

`convert` is the entry point. It chooses a reader: one of `foreign_config`, or `ingress`, which
translates Ingress objects as a node does.

Every line is carried over or listed, except those in `foreign_config.no_effect`. Paths and rules
keep their meaning and their order. nginx' `location /api` also matches `/apiary`, so it becomes
`path = "/api*"`. Regular expressions stay as they are, with their groups. The usual forms of
`(?!…)` are converted; other lookarounds, and backreferences, get a note. The conditions of an `if`,
a `map` or a `geo` become those of a route. If several `limit`s applied, the route has the
strictest. Stickiness without a time limit gets a `ttl` of a day, and a comment in the new file.
"""
