"""Keep each rank's training state in per-node vaults and in checkpoints, and choose the state to restore."""
