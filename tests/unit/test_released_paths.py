"""The import paths that released versions have offered still work."""

import subprocess
import sys

import pytest

QUORUM = ["manager:Manager", "ddp:DistributedDataParallel", "optim:OptimizerWrapper", "data:DistributedSampler",
          "local_sgd:LocalSGD,DiLoCo", "process_group:ProcessGroupGloo", "epoch:Epoch"]  # fmt: skip
WITHOUT_TORCH = [
    "lmres:enable,session,__version__",
    "lmres.cli.main:main",
    "lmres.drill.cluster:Cluster,ClusterError,Node,exit_on_signals,wait_until",
    "lmres.gemini.files.bucket:Bucket,is_outage",
    "lmres.observer.edge.event_files:read_events",
    "lmres.observer.edge.observer:Observer,RunAddress",
    "lmres.observer.event_files:read_events",
    "lmres.observer.events:incidents_of_events",
    "lmres.observer.incidents:incidents_of_run",
    "lmres.policy:Policy,parse_policy,policy_schema",
    "lmres.rendezvous.phases:PHASES",
    "lmres.rendezvous.plugin:get_handler",
]
WITH_TORCH = [
    "lmres.adapters.any_source:any_source",
    "lmres.adapters.frameworks.checkpoints:saved,to_begin_with",
    "lmres.adapters.frameworks.interface:Framework",
    "lmres.adapters.session:Session",
    "lmres.adapters.spi.engine:Engine,Forwards,Hooks,KeptState,Loop,Memory,Objects,Position,Reads,Steps",
    "lmres.quorum:DistributedDataParallel,Manager,Optimizer",
    *(f"lmres.quorum.{path}" for path in QUORUM),
]


@pytest.mark.parametrize("paths", [WITHOUT_TORCH, WITH_TORCH], ids=["without torch", "with torch"])
def test_the_paths_import_in_a_new_process(paths):
    program = "\n".join("from {} import {}".format(*path.split(":")) for path in paths)
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
