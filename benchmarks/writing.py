"""Measure how long a checkpoint blocks the training, and when its files are complete, beside ``dcp.async_save``.

    python -m benchmarks.writing [--gb 2] [--runs 3] [--folder DIR] [--s3] [--json FILE]
    python -m benchmarks.writing --latency-s 1 [--gb 2] [--runs 3]

One process trains square linear layers with AdamW, in one thread. A save begins after an optimizer step. Its copy runs
beside forward and backward, and the next optimizer step waits for it. Training goes on until the files are complete.
The savers take turns, after warm-up saves that allocate their memory:

- ``lmres``: the capture of a worker, and a real vault that writes it
- ``dcp thread``, ``dcp process``: ``torch.distributed.checkpoint.async_save`` with either kind of writer. It has
  asynchronous staging into shared memory that is reused, cached plans, and a writing thread for each core

All of them synchronise their files. The table shows medians:

- ``blocked``: the time in which the training waits for the saver
- ``complete``: from the beginning of the save until its last file is there
- ``lost``: how much longer the steps of that time take than one step without a save; as noisy as the steps are

``--s3``: write to an S3 server on loopback (``weed`` must be installed) instead of a folder.

``--latency-s``: measure only the upload of one file, in turns with one that has a fixed number of parts in flight.
The server on loopback speaks S3, answers each request after this time, and drops the bytes: one that stores them would
be the limit itself. A latency above that of a cloud stands in for the processors that a small host lacks.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import fsspec
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint._fsspec_filesystem import FsspecWriter
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType

from benchmarks.capture import Training, seconds
from benchmarks.measure import show
from lmres.adapters.capture.collect import Collector
from lmres.adapters.capture.copy import Copier
from lmres.adapters.capture.layout import plan_layout
from lmres.drill.cluster import exit_on_signals, free_port, wait_until
from lmres.gemini import vault_events
from lmres.gemini.client.agent import SOCKET_NAME, Vault
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.files import layout
from lmres.gemini.files.bucket.multipart import MAX_IN_FLIGHT, MIN_IN_FLIGHT, PartWindow
from lmres.gemini.files.bucket.s3 import S3Client
from lmres.gemini.files.storage_path import Url
from lmres.gemini.protocol.messages import Assignment, Seal, VaultOptions
from lmres.gemini.protocol.retention import Retention
from tests.support.s3_server import environment, logged_in, running_s3

LAYERS, BATCH = 48, 32
BOUND_S = 600.0
RUN, TOPOLOGY = "writing", "1 ranks as 1 nodes of 1"
Begun = tuple[Callable[[], object], Future[Any]]
"""What the next optimizer step has to call first, and the end of the save."""


class LmresSaver:
    warm_rounds = 2  # one for each buffer

    def __init__(self, stack: ExitStack, training: Training, directory: str, folder: Path) -> None:
        self._training, self._directory = training, directory
        self._collector, self._copier = Collector(), Copier()
        self._step = 0
        self._ended: Future[Any] = Future()
        options = VaultOptions(
            run_id=RUN,
            node_id="n0",
            address="127.0.0.1",
            memory_limit_fraction=0.8,
            durable_directory=directory,
            durable_every=1,
            retention=Retention(newest=100),
        )
        vault = Vault.start(options, state_dir=folder, on_event=self._on_event)
        stack.callback(vault.shutdown)
        vault.assign(Assignment(generation=1, ranks=(0,), world_size=1, topology=TOPOLOGY, members=("n0",)))
        self._worker = WorkerVault.connect(folder / SOCKET_NAME, rank=0, generation=1)
        stack.callback(self._worker.close)
        sizes = plan_layout(self._collector.collect(training.state))
        self._worker.reserve(shared_bytes=sizes.shared_bytes, own_bytes=2 * sizes.own_bytes)
        self.clean()

    def _on_event(self, event: vault_events.VaultEvent) -> None:
        match event:
            case vault_events.CheckpointWritten():
                self._ended.set_result(None)
            case vault_events.OperationFailed() | vault_events.NoMemoryForState():
                self._ended.set_exception(RuntimeError(event.reason))

    def begin(self) -> Begun:
        self._step += 1
        self._ended, grant = Future(), self._grant
        snapshot = self._collector.collect(self._training.state)
        sizes = plan_layout(snapshot)
        pending = self._copier.start(snapshot, sizes, shared=grant.shared, own=grant.own)

        def finish() -> None:
            pending.finish()
            lengths: dict[str, Any] = {"shared_length": sizes.shared_bytes, "own_length": sizes.own_bytes}
            self._worker.seal(grant, Seal(step=self._step, topology=TOPOLOGY, **lengths))

        return finish, self._ended

    def clean(self) -> None:
        layout.prune(self._directory, RUN, [(self._step + 1, 1)])
        self._grant = wait_until("a buffer of the vault", self._worker.poll_grant, BOUND_S)


class DcpSaver:
    warm_rounds = 1

    def __init__(self, training: Training, directory: str, stager: DefaultStager, kind: AsyncCheckpointerType) -> None:
        self._training, self._directory, self._stager, self._kind = training, directory, stager, kind
        self._planner = dcp.DefaultSavePlanner(enable_plan_caching=True)

    def begin(self) -> Begun:
        writer = FsspecWriter if "://" in self._directory else dcp.FileSystemWriter
        response = dcp.async_save(
            {"model": self._training.model.state_dict(), "optimizer": self._training.optimizer.state_dict()},
            storage_writer=writer(self._directory, thread_count=len(os.sched_getaffinity(0))),
            planner=self._planner,
            async_stager=self._stager,
            async_checkpointer_type=self._kind,
        )
        return response.staging_completion.result, response.upload_completion

    def clean(self) -> None:
        files, path = fsspec.url_to_fs(self._directory)
        files.invalidate_cache()
        files.rm(path, recursive=True)


def step(training: Training, before_update: Callable[[], object] = lambda: None) -> float:
    """Make a step, and return how long ``before_update`` took."""
    training.compute()
    waited_s = seconds(before_update)
    training.optimizer.step()
    training.optimizer.zero_grad()
    return waited_s


def measure(training: Training, saver: LmresSaver | DcpSaver) -> dict[str, float]:
    plain_s = seconds(lambda: step(training))
    ended_s: list[float] = []
    began_s = time.perf_counter()
    finish, ended = saver.begin()
    blocked_s = time.perf_counter() - began_s
    ended.add_done_callback(lambda _: ended_s.append(time.perf_counter()))
    blocked_s += step(training, finish)
    steps = 1
    while not ended_s:
        if time.perf_counter() - began_s > BOUND_S:
            raise TimeoutError(f"the files are not complete after {BOUND_S:g} s")
        step(training)
        steps += 1
    lost_s = time.perf_counter() - began_s - steps * plain_s
    ended.result()
    saver.clean()
    return {"blocked": blocked_s, "complete": ended_s[0] - began_s, "lost": lost_s, "step": plain_s}


def make_savers(stack: ExitStack, training: Training, directory: str, folder: Path) -> dict[str, LmresSaver | DcpSaver]:
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(free_port()), GLOO_SOCKET_IFNAME="lo")
    dist.init_process_group("gloo", store=dist.FileStore(str(folder / "store")), rank=0, world_size=1)
    stack.callback(dist.destroy_process_group)
    stager = DefaultStager(StagingOptions(use_pinned_memory=False, use_non_blocking_copy=False))  # both need a GPU
    stack.callback(stager.close)
    return {
        "lmres": LmresSaver(stack, training, f"{directory}/lmres", folder),
        **{f"dcp {k.value}": DcpSaver(training, f"{directory}/{k.value}", stager, k) for k in AsyncCheckpointerType},
    }


class DistantStore(BaseHTTPRequestHandler):
    protocol_version, latency_s = "HTTP/1.1", 0.0
    _dropped = memoryview(bytearray(1 << 20))

    def answer(self) -> None:
        left = int(self.headers.get("Content-Length", 0))
        while left:
            left -= self.rfile.readinto(self._dropped[:left]) or left
        time.sleep(self.latency_s)
        body = b"<Result><UploadId>1</UploadId></Result>" * (self.command == "POST")
        self.send_response_only(200)
        self.send_header("ETag", '"1"')
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_PUT = do_POST = answer


def compare_uploads(size: int, runs: int, latency_s: float) -> None:
    DistantStore.latency_s, ThreadingHTTPServer.request_queue_size = latency_s, MAX_IN_FLIGHT
    with ThreadingHTTPServer(("127.0.0.1", 0), DistantStore) as server, logged_in(environment(server.server_port)):
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = Url("s3://bucket/file")
        client = S3Client(url.root)
        client.put(url, b"")  # connects
        times: dict[int, list[float]] = {client.window.max_size: [], MIN_IN_FLIGHT: []}
        for _ in range(runs):
            for most, found in times.items():
                client.window = PartWindow(most)
                found.append(seconds(lambda: client.upload(url, size, lambda _: None)))
        server.shutdown()
    medians = {most: statistics.median(found) for most, found in times.items()}
    rows = [[str(most), f"{each:.1f}", f"{each / medians[MIN_IN_FLIGHT]:.2f}"] for most, each in medians.items()]
    show([["most parts in flight", "complete s", "ratio"], *rows])


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--gb", type=float, default=2.0)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--folder", type=Path, help="where the files go for a while (default: the temporary folder)")
    parser.add_argument("--s3", action="store_true")
    parser.add_argument("--latency-s", type=float)
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()
    exit_on_signals()
    if args.latency_s is not None:
        compare_uploads(int(args.gb * 1e9), args.runs, args.latency_s)
        return
    torch.set_num_threads(1)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=args.folder)))
        directory = str(folder)
        if args.s3:
            (folder / "s3").mkdir()
            directory = stack.enter_context(running_s3(folder / "s3")).directory()
        training = Training(args.gb, LAYERS)
        training.data = torch.randn(BATCH, training.data.shape[1])
        savers = make_savers(stack, training, directory, folder)
        for saver in savers.values():
            for _ in range(saver.warm_rounds):
                finish, ended = saver.begin()
                finish()
                ended.result(BOUND_S)
                saver.clean()
        runs: dict[str, list[dict[str, float]]] = {name: [] for name in savers}
        for _ in range(args.runs):
            for name, saver in savers.items():
                runs[name].append(measure(training, saver))
                print(name, {what: round(value, 3) for what, value in runs[name][-1].items()}, flush=True)
    medians = {name: {what: statistics.median(r[what] for r in of) for what in of[0]} for name, of in runs.items()}
    rows = [["saver", "blocked s", "complete s", "lost s", "plain step s"]]
    show(rows + [[name, *(f"{value:.3f}" for value in found.values())] for name, found in medians.items()])
    for what in ("blocked", "complete"):
        best = min(found[what] for name, found in medians.items() if name != "lmres")
        print(f"{what}: lmres / the better dcp = {medians['lmres'][what] / best:.2f}")
    if args.json is not None:
        args.json.write_text(json.dumps({"gb": args.gb, "medians": medians, "runs": runs}, indent=1))


if __name__ == "__main__":
    main()
