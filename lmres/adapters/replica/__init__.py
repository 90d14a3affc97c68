"""The worker's engine as quorum mode uses it: take the program's state for another replica, and write another one's."""
