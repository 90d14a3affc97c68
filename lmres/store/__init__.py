"""The key-value store in which the agents of a run meet: its interface (``api``), and its two types."""
