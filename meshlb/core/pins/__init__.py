"""How the nodes agree on pins: who makes a pin, who confirms it, and what each member remembers.

A *pin* is a stick-table entry, which binds a session key to a backend. Read `pin` first, then
`claim_machine`. How a request gets its session key is the subject of `affinity`.
"""
