"""Continue from a state of formats 1 to 4, which has no record of loops."""
