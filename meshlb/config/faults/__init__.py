"""The faults of a configuration as people read them: option path, line, wording and correction."""
