"""Importing this makes an agent ask its vault more often than every 5 s. For ``Cluster.imported``."""

from lmres.rendezvous.agent import vault_controller

vault_controller.STATUS_INTERVAL_S = 0.3
