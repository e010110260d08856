"""Records requests: access logs, the log of failures, and counts for the metrics."""
