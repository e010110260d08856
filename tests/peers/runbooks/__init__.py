"""The runbooks of the manual, typed in a drawn order on one cluster under traffic.

`pages` reads their blocks, and `terminal` types them. `jobs` does what the pages say in prose, and
checks each job's effect. `site` has the machines, and `traffic` their clients.
"""
