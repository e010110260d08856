"""Real servers judge whether any spelling of a closed path gets past a node; `make spellings`."""
