"""Recognize the launches that lmres cannot take over, and that ``lmres run`` therefore leaves to plain torchrun.

The decision depends only on the command, so all hosts of a job make the same one.
"""

from torch.distributed.launcher.api import LaunchConfig

from lmres.prefix.torch_backends import TORCH_BACKENDS, is_etcd_backend, uses_file_store
from lmres.rendezvous.options import BACKEND

_USE_AN_ENDPOINT = "To protect them, use --rdzv-backend=c10d --rdzv-endpoint=HOST:PORT with one of the job's hosts"


def unsupported_reason(config: LaunchConfig, entrypoint: object) -> str:
    """Return why the workers of this launch cannot be protected and what to change, or "" if they can."""
    if not isinstance(entrypoint, str):
        return "torch starts them as a function. Remove --run-path, or pass a command to elastic_launch"

    backend = config.rdzv_backend
    conf = config.rdzv_configs
    if backend not in (*TORCH_BACKENDS, BACKEND):
        return f"only the rendezvous backend {backend!r} knows how their hosts find each other. {_USE_AN_ENDPOINT}"
    if config.max_nodes > 1 and uses_file_store(backend, conf):
        return f"their hosts find each other through a file (store_type=file). {_USE_AN_ENDPOINT}, without that key"
    if is_etcd_backend(backend) and conf.get("protocol") == "https" and "etcd_ca_cert" not in conf:
        return (
            "lmres has no certificates for their etcd cluster. To protect them, add etcd_ca_cert=FILE beside "
            "protocol=https, and etcd_cert and etcd_key if the cluster requires a client certificate"
        )
    return ""
