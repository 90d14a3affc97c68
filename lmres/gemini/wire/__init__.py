"""The connections of a vault, and its event loop."""
