"""The etcd members that agents start themselves if nothing listens at the endpoints."""
