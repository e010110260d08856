"""Translates Ingress objects as ingress-nginx interprets them, for nodes and for `meshlb import`.

    annotations, config_map ─▶ policy, logins, pools, snippets
    host ─▶ placement ─▶ passthrough ─▶ canary_paths ─▶ routes; all of these fill `drafts`

The result is routes and pools as plain options, in the notation of the configuration file. Must not
know where objects come from, nor what becomes of the options: `objects.Surroundings` stands for
both. No pattern of an object is ever run by Python's `re`.
"""
