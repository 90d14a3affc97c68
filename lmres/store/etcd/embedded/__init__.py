"""The *embedded* etcd cluster, which the agents start and maintain if no etcd is listening at the run's endpoints."""
