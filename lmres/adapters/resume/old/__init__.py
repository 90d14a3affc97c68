"""Continue from a snapshot of formats 1 to 4, which has no record of loops."""
