"""Copy snapshots between the vaults of different hosts."""
