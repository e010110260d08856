"""`meshlb drill`: proves on a running cluster that users would not notice a fault.

A drill simulates users ("sessions"), injects a fault, undoes it, and checks that each session kept
its backend and was served in time. Its modules, in the order of a run:

- `command` and `traffic_flags` read the command line. `drill_file` reads a file with several
  drills, which `installation` runs. `preparation` turns either into the settings in `options`.
- `scenarios` runs one fault while the `sessions` send their `traffic`. `clients` measures how long
  real clients would wait.
- `nodes` queries the admin APIs, and sets the state of the scenario's backend. `fault` runs the
  operator's commands, and `machine_loss` simulates the loss of a machine.
- `meshlb.testbed` judges each session, and `rooms` the sessions that share a key.
- `timeline` records what happened when, and `report` has the verdict. `documents` writes it to
  files: as JUnit XML, and as an HTML `page` with a `chart`.
"""
