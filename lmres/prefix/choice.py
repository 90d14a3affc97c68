"""Choose the rendezvous of a launch. An option of ``lmres run`` comes first, then the command, then the scheduler."""

import contextlib
import hashlib
import os
import shutil
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from lmres.errors import ConfigError
from lmres.gemini.files.layout import run_folder
from lmres.policy.load import load_policy
from lmres.policy.paths import directory
from lmres.prefix.reports import Request
from lmres.prefix.scheduler import Job
from lmres.rendezvous.options import BACKEND, DEFAULT_POLICY, KEYS, policy_file
from lmres.store.address import joined
from lmres.system.addresses import default_node_id, free_port, means_loopback
from lmres.system.auth import make_secret, read_secret
from lmres.system.storage_url import is_url
from lmres.system.words import counted

RESTARTS = 100
"""For each agent. ``recovery.no_progress_limit`` ends a hopeless run much earlier."""
ETCD_MEMBERS = 3
SHARED_FILE_SYSTEMS = frozenset({"nfs", "nfs4", "lustre", "gpfs", "beegfs", "ceph", "wekafs", "panfs"})
_POLICY_KEYS = frozenset({"policy", "lm_resiliency_worker_config"})


@dataclass(frozen=True, slots=True, kw_only=True)
class Rendezvous:
    """The options of torchrun that ``lmres run`` may change. None and "" stand for those that the command leaves open.

    ``nodes``: the least and the most.
    """

    nodes: tuple[int, int] | None = None
    backend: str = ""
    endpoint: str = ""
    run_id: str = ""
    conf: Mapping[str, str] = field(default_factory=dict)
    restarts: int = 0
    node_rank: int | None = None


def choose(request: Request, given: Rendezvous, job: Job, program: Sequence[str], *, is_first: bool) -> Rendezvous:
    """Return the rendezvous without its secret. ``program``: the worker's command. ``is_first``: this ``lmres run`` has
    launched no other program under the given id. Raises ConfigError."""
    nodes = _nodes(request.standbys, given, job)
    conf = {key: value for key, value in given.conf.items() if key in KEYS or given.backend == BACKEND}
    if request.policy is not None or not conf.keys() & _POLICY_KEYS:
        conf.pop("lm_resiliency_worker_config", None)
        conf["policy"] = request.policy or DEFAULT_POLICY
    if request.checkpoints is not None:
        conf["checkpoints"] = request.checkpoints
    if request.is_worker:
        conf["slot_variables"] = "true"
    endpoint = _endpoint(given.endpoint, job, nodes[1], may_use_etcd=conf.get("store_type", "etcd") == "etcd")
    if ";" in endpoint or given.backend.startswith("etcd"):
        conf.setdefault("store_type", "etcd")
    if nodes[1] > 1 and (node_id := _node_id(given, job, endpoint)):
        conf.setdefault("node_id", node_id)
    is_named = given.backend == BACKEND or not given.run_id.isdecimal()  # scripts come with 101, or with $RANDOM
    run_id = request.run_id or (given.run_id if is_named else "")
    if not (run_id and is_first):
        run_id = _run_id(run_id or job.name or given.run_id, job, program, nodes[1], keeps_files=bool(_directory(conf)))
    return Rendezvous(
        nodes=nodes,
        backend=BACKEND,
        endpoint=endpoint,
        run_id=run_id,
        conf=conf,
        restarts=given.restarts or RESTARTS,
        node_rank=given.node_rank,
    )


def _nodes(standbys: int, given: Rendezvous, job: Job) -> tuple[int, int]:
    least, most = given.nodes or (job.count, job.count)
    if standbys:
        most = max(most, job.count)
        hosts = job.count if job.count > 1 else most
        if standbys >= hosts:
            raise ConfigError(
                f"--standbys: found {standbys}, but the job has {counted(hosts, 'host')}, so none would train. Give "
                "the job more hosts: from the scheduler, or with torchrun's --nnodes"
            )
        return hosts - standbys, most
    if given.backend != BACKEND and least < job.count <= most:  # torch's own backends train with all that come
        return job.count, most
    return least, most


def _endpoint(given: str, job: Job, most: int, *, may_use_etcd: bool) -> str:
    host, _, port = given.rpartition(":") if ":" in given else (given, "", "")
    is_open = not host or port == "0" or (means_loopback(host) and most > 1 and job.count > 1)
    if ";" in given or (not is_open and most < ETCD_MEMBERS):
        return given
    if most == 1:
        return f"127.0.0.1:{free_port()}"
    own_port = job.port if is_open or not port.isdecimal() else int(port)
    is_of_job = is_open or host.partition(".")[0] in {each.partition(".")[0] for each in job.hosts} or host in job.hosts
    if is_of_job and may_use_etcd and len(job.hosts) >= ETCD_MEMBERS and job.count <= most and shutil.which("etcd"):
        return ";".join(joined(each, own_port) for each in job.hosts[:ETCD_MEMBERS])
    if is_open and not job.hosts:
        raise ConfigError(
            f"the run has {most} hosts, but neither the command nor a scheduler names the first one. Give torchrun "
            "--rdzv-endpoint=HOST:PORT, or set PET_RDZV_ENDPOINT, the same on every host"
        )
    return joined(job.hosts[0], own_port) if is_open else given


def _node_id(given: Rendezvous, job: Job, endpoint: str) -> str:
    """Return a name that differs between the agents of one host too, "" if the default does."""
    if job.node and job.count > 1:
        return job.node
    number = job.index if job.count > 1 else "" if given.node_rank is None else str(given.node_rank)
    number = number or (str(os.getpid()) if means_loopback(endpoint.rpartition(":")[0]) else "")
    return number and f"{default_node_id()[-100:]}-{number}"


def _run_id(name: str, job: Job, program: Sequence[str], most: int, *, keeps_files: bool) -> str:
    """Return an id with which the same command continues from its files, and another command does not."""
    is_python = program[1:2] == ["-u"] and len(program) > 2  # its path may differ between hosts
    words = list(program[3 if program[2] == "-m" else 2 :] if is_python else program)
    if not name:
        name = Path(words[0]).name.removesuffix(".py") + ("" if keeps_files or most > 1 else f"-{os.getpid()}")
        words += [str(Path.cwd())] * (most == 1)
    elif most == 1 < job.count:  # each host has a run of its own
        name += f"-{job.index}"
    digest = hashlib.sha256(os.fsencode("\0".join(words)))
    for path in (Path(word.rpartition("=")[2]) for word in words if word.endswith((".yaml", ".yml", ".toml"))):
        with contextlib.suppress(OSError):  # the word names no file
            digest.update(path.read_bytes() if path.is_file() else b"")
    return f"{name}-{digest.hexdigest()[:8]}" if keeps_files else name


def _directory(conf: Mapping[str, str]) -> str | None:
    path = next((conf[key] for key in _POLICY_KEYS if key in conf), DEFAULT_POLICY)
    given = conf.get("checkpoints") or load_policy(policy_file(path)).checkpoint.durable.directory
    return given and directory(given, what="the checkpoint directory")


def place_of_secret(chosen: Rendezvous, job: Job) -> Path | None:
    """Return a file that all hosts of the run can read. None: there is none, or none is needed."""
    if chosen.nodes == (1, 1) or "secret_file" in chosen.conf:
        return None
    name, folder = f".lmres-secret-{os.geteuid()}", _directory(chosen.conf)
    if folder and not is_url(folder):
        return Path(folder, name)
    home = Path.home().resolve()
    mounts = sorted((m.mountpoint, m.fstype) for m in psutil.disk_partitions(True) if home.is_relative_to(m.mountpoint))
    return home / name if job.scheduler == "Slurm" and mounts and mounts[-1][1] in SHARED_FILE_SYSTEMS else None


def share_secret(path: Path) -> bool:
    """Make the secret unless another host was first. Return whether this file system can keep one."""
    draft = path.with_name(f"{path.name}.{uuid.uuid4().hex}")
    with contextlib.suppress(OSError, ConfigError):  # it may be there all the same
        path.parent.mkdir(parents=True, exist_ok=True)
        make_secret(draft)
        os.link(draft, path)  # the other hosts see it whole, or not at all
    with contextlib.suppress(OSError):
        draft.unlink()
    try:
        return read_secret(str(path)) is not None
    except ConfigError:  # the agent warns of a run without a secret
        return False


def described(chosen: Rendezvous, job: Job, workers: int) -> str:
    """Return what was chosen, in one line."""
    assert chosen.nodes is not None
    (least, most), conf, folder = chosen.nodes, chosen.conf, _directory(chosen.conf)
    policy = next(conf[key] for key in sorted(_POLICY_KEYS) if key in conf)
    parts = (
        f"run {chosen.run_id}{f' of {job.scheduler}' * bool(job.scheduler)}",
        f"{counted(least, 'host')} with {counted(workers, 'worker')}{' each' * (least > 1)}",
        counted(most - least, "standby"),
        f"store {conf.get('store_type', 'tcp')} at {chosen.endpoint}",
        f"policy {policy}",
        f"checkpoints in {folder}" if folder else "no checkpoint directory",
        counted(chosen.restarts, "restart"),
        f"secret {conf['secret_file']}" if "secret_file" in conf else "no secret",
    )
    return ", ".join(parts) + _passed_over(folder, chosen.run_id)


def _passed_over(folder: str | None, run_id: str) -> str:
    """Return a sentence if the directory has checkpoints, but none of this run."""
    if not folder or is_url(folder):
        return ""
    with contextlib.suppress(OSError):  # the agent reports a directory that cannot be used
        has_own = any(run_folder(Path(folder), each).exists() for each in (run_id, f"{run_id}.0"))  # or a replica's
        if not has_own and any(Path(folder).glob("*/step-*-g*")):
            return ". It begins at step 0. To continue a run that 'lmres checkpoints list' shows there, give its --id"
    return ""
