"""Finds out how a node and its cluster are doing, and reports that to operators.

`facts` collects measurements. `rules` turns them into findings, which are the problems that
`meshlb status` lists. `findings` shares those with the cluster, and `messages` and `prometheus`
pass them on to operators. `monitor` runs all of this for a node, and `meshlb.views` has the
dataclasses that it returns. This package must not import the admin API.
"""
