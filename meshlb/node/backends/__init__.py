"""What all processes and members know of the backends: their use, their health, and overrides."""
