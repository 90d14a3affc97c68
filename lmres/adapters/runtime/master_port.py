"""Support for programs that use torchrun's ``--master-port`` directly, as in ``init_method="tcp://HOST:PORT"``.

Under plain torchrun, the agent of node 0 serves a ``TCPStore`` on that port and the workers connect to it. Under lmres,
the run's store occupies the port, and rank 0 may move to another host. Each ``TCPStore`` for that port is therefore
redirected to the current generation's ``MASTER_ADDR`` and ``MASTER_PORT``, where rank 0 is the server.
"""

from collections.abc import Mapping
from typing import Any

import torch

from lmres.adapters.interpose import patches, table
from lmres.link.environment import COMMAND_PORT_VARIABLE

_TCP_STORE_PARAMETERS = (
    "host_name",
    "port",
    "world_size",
    "is_master",
    "timeout",
    "wait_for_workers",
    "multi_tenant",
    "master_listen_fd",
    "use_libuv",
)


def install(environment: Mapping[str, str]) -> None:
    """Patch ``TCPStore`` to redirect connections to the current rank 0.

    Args:
        environment: The worker's environment variables from before the program could change them.
    """
    has_ports = COMMAND_PORT_VARIABLE in environment and "MASTER_PORT" in environment
    if not has_ports or not torch.distributed.is_available():
        return

    master_port = int(environment["MASTER_PORT"])
    redirected_ports = {int(environment[COMMAND_PORT_VARIABLE]), master_port}
    is_server = environment.get("RANK") == "0"
    original = torch.distributed.TCPStore.__init__
    kept_servers = []

    def create(self: object, *args: Any, **kwargs: Any) -> None:
        options = dict(zip(_TCP_STORE_PARAMETERS, args, strict=False)) | kwargs
        if options.get("port") not in redirected_ports:
            original(self, *args, **kwargs)
            return
        if is_server and not options.get("is_master"):
            kept_servers.append(self)  # the program expects the server to outlive this client
            options["wait_for_workers"] = False
        options.update(host_name=environment["MASTER_ADDR"], port=master_port, is_master=is_server, multi_tenant=True)
        original(self, **options)

    patches.set_attribute(table.MASTER_PORT, torch.distributed.TCPStore, "__init__", create)
