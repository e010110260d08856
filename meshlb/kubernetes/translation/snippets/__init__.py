"""Translates `configuration-snippet` and `server-snippet`, which hold raw nginx directives.

Only a closed list of directives is translated, and each of their arguments exactly. Anything else
rejects the Ingress.

- `directives` parses a snippet, and has the lists of names.
- `conditions`, `headers`, `actions` and `login` each translate one kind of directive.
- `blocks` puts them in the order of nginx's phases; its `translate` is the entry point.
- `merging` combines the result with the routes of an Ingress's paths.
- `scope` says which requests a snippet may guard, even if it cannot be translated.
"""
