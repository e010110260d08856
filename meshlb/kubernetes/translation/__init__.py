"""Translates Ingress objects as ingress-nginx interprets them, for nodes and for `meshlb import`.

- `objects` is the input. `annotations`, `other_controllers` and `config_map` read its values.
- One module for each feature turns annotations into options: `policy`, `cors`, `logins`, `pools`,
  `client_certificates`, `canaries`, `locations`, `snippets`, `location_rewrites` and
  `server_rewrites`.
- `host` runs the steps that fill `drafts`: `placement`, `passthrough`, `canary_paths`, `routes`.
- `fields` has the header fields for a whole listener.

The result is routes and pools as dicts in the notation of the configuration file. Throughout,
`asked` is an object's `Annotations`, a *location* is a path with its backend, and to *close* a path
is to answer 503 there. No pattern of an object is ever run by Python's `re`.
"""
