"""The rules that turn facts into findings. Only `all_rules` reads a running node."""
