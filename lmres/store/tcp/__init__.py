"""``store_type=tcp``: a store in a process of its own, and its client."""
