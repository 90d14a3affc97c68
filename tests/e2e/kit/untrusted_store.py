"""Importing this makes agents treat a loopback store like a remote one without a secret. For ``Cluster.imported``."""

from lmres.rendezvous.agent import shared_files

shared_files.is_loopback_host = lambda host: False  # type: ignore[attr-defined]
