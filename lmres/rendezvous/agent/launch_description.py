"""Leave in the state directory what a bug report needs to know about this agent's launch."""

import logging
import os
import shlex
import socket
import sys
import time
from pathlib import Path

import msgspec
import torch

from lmres.errors import ConfigError
from lmres.policy.schema import Policy, policy_to_dict
from lmres.rendezvous.agent.state_dir import write_private_json
from lmres.rendezvous.agent.vault_supervisor import durable_directory
from lmres.rendezvous.launch_record import FILE_NAME, LaunchRecord
from lmres.rendezvous.options import AgentOptions
from lmres.rendezvous.torch_agent import WorkerSpec
from lmres.rendezvous.versions import versions
from lmres.system.credential_marks import write_marks
from lmres.system.credentials import redact

log = logging.getLogger("lmres")

_VARIABLE_PREFIXES = ("CUDA_", "FI_", "GLOO_", "LMRES_", "NCCL_", "OMP_", "PET_", "PYTORCH_", "TORCH", "UCX_")


def describe_launch(
    options: AgentOptions, policy: Policy | None, worker_spec: WorkerSpec, *, node_id: str
) -> LaunchRecord:
    """Describe this agent's launch.

    Args:
        options: The agent's launch options.
        policy: The user's policy, or None if none was given.
        worker_spec: Describes the workers that torch will start.
        node_id: This node's id.
    """
    effective_policy = options.effective_policy(policy)
    variables = (f"{name}={value}" for name, value in os.environ.items() if name.startswith(_VARIABLE_PREFIXES))
    output_files = {os.path.realpath(f"/proc/self/fd/{descriptor}") for descriptor in (1, 2)}
    return LaunchRecord(
        time=time.time(),
        run_id=options.run_id,
        node_id=node_id,
        host=socket.gethostname(),
        pid=os.getpid(),
        command=shlex.join(map(redact, sys.orig_argv)),
        working_dir=os.path.realpath("/proc/self/cwd"),
        environment=sorted(map(redact, variables)),
        versions={**{name: str(version) for name, version in versions().items()}, "cuda": torch.version.cuda},
        endpoint=options.endpoint,
        store_type=options.store.type,
        min_nodes=options.min_nodes,
        max_nodes=options.max_nodes,
        workers_per_node=worker_spec.local_world_size,
        failure_domain=options.failure_domain or node_id,
        policy=None if policy is None else policy_to_dict(effective_policy),
        checkpoint_dir=durable_directory(effective_policy),
        output_files=sorted(filter(os.path.isfile, output_files)),
    )


def write_launch_record(record: LaunchRecord, state_dir: Path) -> None:
    """Write the record and the marks of this agent's credentials. A failure of the first version is logged."""
    try:
        write_marks(state_dir)  # first, because a report takes no output without the record
        write_private_json(state_dir / FILE_NAME, msgspec.to_builtins(record))
    except (OSError, ConfigError) as error:
        if record.worker_log_dir is None:
            log.warning("lmres report will lack this agent's launch and output: %s; training continues", error)
