"""`meshlb drill`: proves on a running cluster that users would not notice a fault.

`command` reads the command line, and `scenarios` runs the sessions. `nodes` queries the admin APIs
and sets the state of the scenario's backend, `fault` runs the operator's commands, and
`machine_loss` simulates the loss of a machine. `timeline` records what happened when, and `report`
has the verdict. `documents` writes it to files: as JUnit XML, and as a `page` with a `chart`. The
sessions themselves, and their judgement, are in `meshlb.testbed`.
"""
