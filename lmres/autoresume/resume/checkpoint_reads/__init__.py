"""Read the program's own checkpoint only as far as the snapshot does not replace it."""
