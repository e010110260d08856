"""Translates Ingress objects as ingress-nginx interprets them, for nodes and for `meshlb import`.

- `objects` is the input. `annotations`, `other_controllers` and `config_map` read its values.
- One module for each feature turns annotations into options: `policy`, `cors`, `logins`, `pools`,
  `client_certificates`, `canaries`, `locations`, `snippets` and `server_rewrites`.
- `host` runs the steps that fill `drafts`: `placement`, `passthrough`, `canary_paths`, `routes`.
- `fields` has the header fields for a whole listener.

The result is routes and pools as plain options, in the notation of the configuration file. Must not
know where objects come from, nor what becomes of the options: `objects.Surroundings` stands for
both. No pattern of an object is ever run by Python's `re`.
"""
