"""The Gateway API: what its objects mean. `ingresses` decides when they are translated.

    listeners ─▶ attachment ─┐
    rules, backends ─▶ routes ─┴─▶ sites

`objects` has the types that these share. The specification is in the comments of the API's types.
"""
