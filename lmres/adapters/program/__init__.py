"""Follow the live program: its steps, loops, objects, data loaders and outputs. Snapshots and resumes build on it."""
