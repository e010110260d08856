"""`meshlb drill`: proves on a running cluster that users would not notice a fault.

`command` and `traffic_flags` read the command line, and `drill_file` a file, which `installation`
runs. `preparation` turns either into `options`. `scenarios` runs one fault while the `sessions`
send their `traffic`. `nodes` queries the admin APIs and sets the state of the scenario's backend,
`fault` runs the operator's commands, and `machine_loss` simulates the loss of a machine. `timeline`
records what happened when, and `report` has the verdict. `documents` writes it to files: as JUnit
XML, and as a `page` with a `chart`. The judgement of each session is in `meshlb.testbed`, and that
of sessions with one key in `rooms`. `clients` measures how long real clients would wait.
"""
