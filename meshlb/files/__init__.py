"""File access that needs more than `open`: other users' paths, files in memory, slow disks."""
