"""Resume from legacy snapshots (formats 1 to 4), which have neither a call path nor an object graph."""
