"""Hot upgrades: the new process, the state that it gets, and the old processes that stay."""
