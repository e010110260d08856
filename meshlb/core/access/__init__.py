"""Access rules: which clients are let in, and which destinations they may reach."""
