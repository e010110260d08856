"""`meshlb backup` and `meshlb restore`, which copy between a cluster and a file or Redis."""
