"""Continue from the snapshot of another rank, or of another world size."""
