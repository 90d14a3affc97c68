"""``store_type=etcd``: the client of an etcd cluster, through its JSON gateway."""
