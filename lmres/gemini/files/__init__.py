"""Write, scan, read and prune checkpoints in a local directory or a bucket."""
