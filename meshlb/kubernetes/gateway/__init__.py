"""Translates the objects of the Kubernetes Gateway API into meshlb's routes and pools.

The module `ingresses` decides when an object is translated. Results flow through the modules like
this, and end in sites, each of which has the routing tables and certificates of one host:

    listeners ─▶ attachment ─┐
    rules, backends ─▶ routes ─┴─▶ sites

`objects` has the types that these modules share. The Gateway API is specified in the comments of
its own type definitions.
"""
