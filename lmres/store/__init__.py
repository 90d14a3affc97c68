"""The key-value store through which the agents of a run coordinate.

``api`` defines the interface, and ``tcp`` and ``etcd`` implement it. ``backends`` describes each store type to the
rest of lmres.
"""

DEFAULT_TCP_PORT = 29400  # as for torch's c10d rendezvous backend
