"""Track the steps, loops, objects, data loaders and outputs of a running program, for snapshots and resumes."""
