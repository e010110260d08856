"""The rules that examine a node's state, and report each problem as a finding.

`all_rules` lists them.
"""
