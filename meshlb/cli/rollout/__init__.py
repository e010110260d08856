"""`meshlb rollout`: puts a new release into service step by step, and stops if it is bad.

`command` has the options; `rolling` and `canary` are the two forms. Both steer through `cluster`,
keep their progress in `journal`, and let `watch` judge the release.
`placement` says where sessions go, `scripts` runs the user's commands, and `report` has the result.
"""
