"""The store of the replicas as a server of its own, for replicas that no agents of lmres start."""
