"""What is wrong with a running cluster: detecting it, sharing it, and telling operators."""
