"""Records what real nodes write to a disk, and starts them on what a power cut would leave."""
