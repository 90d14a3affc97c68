"""The ``store_type=tcp`` backend: an in-memory store that runs in a separate process, and its client."""
