"""`meshlb rollout`: puts a new release into service step by step, and stops if it is bad.

A rollout has one of two forms. `rolling` deploys to one backend after the other, and `canary` gives
a pool that already has the release a growing share of the new sessions. All decisions are made in
this process; the nodes only report counts, set states and store the progress.

- `command` has the options, and `assembly` puts the parts together.
- `cluster` talks to the nodes' admin APIs, and `journal` saves the progress there.
- `watch` judges the release by its errors and response times.
- `steering` drains backends, and `placement` decides where their sessions go.
- `scripts` runs the user's commands, and `report` has the result.
"""
