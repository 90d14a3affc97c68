"""Recognize torch's own rendezvous backends in a user's launch command. These names are not lmres's store types."""

from collections.abc import Mapping

TORCH_BACKENDS = ("static", "c10d", "etcd", "etcd-v2")


def is_etcd_backend(backend: str) -> bool:
    return backend.startswith("etcd")


def uses_file_store(backend: str, conf: Mapping[str, object]) -> bool:
    """Return whether torch would let the hosts find each other through a file."""
    return backend == "c10d" and str(conf.get("store_type")).strip().lower() == "file"
