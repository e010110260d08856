"""How a node and its cluster are doing.

`facts` measures, `rules` judges, `findings` shares the result with the cluster, and `messages` and
`prometheus` tell operators. `monitor` runs them for a node, and `meshlb.views` has the forms of
its answers. Must not know the admin API.
"""
