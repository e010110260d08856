"""Health checks of backends, panic mode, and the wait for a backend that restarts."""
