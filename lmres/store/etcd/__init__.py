"""The ``store_type=etcd`` backend: a client that talks to an etcd cluster through its JSON gateway."""
