"""Translates Ingress objects as ingress-nginx interprets them, for nodes and for `meshlb import`.

- `objects` has the input types. `annotations`, `other_controllers` and `config_map` parse the
  annotations and the controller's ConfigMap.
- One module for each feature turns annotations into options: `policy`, `cors`, `logins`, `pools`,
  `client_certificates`, `canaries`, `locations` and `snippets`.
- `host` is the entry point. It runs the steps `placement`, `login_pools`, `passthrough`,
  `canary_paths` and `routes`, which share the state in `drafts`.
- `listener_headers` has the headers that apply to a whole listener.

The result is routes and pools, as dicts in the notation of the configuration file. As in nginx, a
location is a path together with its backend. An Ingress that cannot be translated safely is
rejected, and its paths answer 503. No regular expression from an Ingress is ever run by Python's
`re`.
"""
