"""Errors of the simulated device under real agents, and warm starts of programs that use it."""

from pathlib import Path

from tests.contract.rendezvous.warm_kit import Pair
from tests.device import kit
from tests.e2e.kit.cluster import Cluster
from tests.support.messages import mentions

BAD_TOKEN = """
    import os
    dist.init_process_group("nccl")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Embedding(8, 4).cuda())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(1, 10):
        is_bad = step == 5 and dist.get_rank() == 1
        if is_bad and os.environ["LMRES_GENERATION"] == "2":  # this time a library meets the error first
            fakecuda.device_assert()
            try:
                torch.cuda.synchronize()
            except torch.AcceleratorError:
                raise RuntimeError("CUDA error: CUBLAS_STATUS_EXECUTION_FAILED when calling `cublasSgemm`") from None
        loss = model(torch.tensor([99 if is_bad else 1]).cuda()).sum()
        loss.item()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
"""


def test_a_token_outside_the_vocabulary_ends_the_run_and_costs_no_node(tmp_path: Path) -> None:
    with kit.cluster(tmp_path, BAD_TOKEN) as c:
        a, b, standby = c.form("a", "b", "c")
        assert [node.wait_exit() for node in (a, b, standby)] == [76, 76, 76]
        plans = a.events("plan_committed")
        assert {p["failure_class"] for p in plans[1:]} == {"user_exception"}
        assert not any(p["quarantined"] or p["action"] == "replace" for p in plans)
        assert mentions(plans[-1]["reason"], "rank 1", "device-side assert")


PACKAGES = {
    "asks": "import torch; FOUND = torch.cuda.is_available(), torch.cuda.device_count()",
    "uses": "import torch; torch.cuda.get_device_capability()",
}
AFTER_A_FORK = """
    import sys
    early = [name for name in ("asks", "uses") if name in sys.modules]
    if early:
        import asks, uses, torch
        print(early, asks.FOUND, torch.ones(3, device="cuda").sum().item())
"""


def test_a_warm_worker_can_use_the_device_and_keeps_packages_that_only_ask_for_one(tmp_path: Path) -> None:
    site = tmp_path / "site"
    (site / "packages-1.dist-info").mkdir(parents=True)
    for name, text in PACKAGES.items():
        (site / f"{name}.py").write_text(text)
    (site / "fakecuda").symlink_to(Path(kit.ON_DEVICE["PYTHONPATH"], "fakecuda"))
    pair = Pair(tmp_path, ("fakecuda", *PACKAGES))
    try:
        script = pair.write("main.py", AFTER_A_FORK)
        env = {"PYTHONPATH": str(site)}
        pair.finish(pair.launch(script, env=env))
        pair.server.refresh()
        kit.wait_until("the fork server", lambda: pair.server.ready or not pair.server._needs_refresh, kit.TIMEOUT_S)
        ran = pair.finish(pair.launch(script, env=env))
        assert (ran.status, ran.out) == (0, "['asks'] (True, 1) 3.0\n"), (ran.err, pair.server._logged)
    finally:
        pair.close()


ABORTS = """
import ctypes, os, subprocess, time
from importlib.machinery import SourceFileLoader

def as_a_cuda_build(loader, module, run=SourceFileLoader.exec_module):
    run(loader, module)
    if module.__name__ == "torch":
        module.version.cuda = "13.0"

SourceFileLoader.exec_module = as_a_cuda_build
import torch
if os.environ["RANK"] == "1":
    agent = f"/proc/{os.getppid()}/fd"
    while "lmres-last-words" not in subprocess.run(["ls", "-l", agent], capture_output=True, text=True).stdout:
        time.sleep(0.05)  # the agent opens the buffer while the process lives
    ctypes.CDLL("libstdc++.so.6")._ZSt21__throw_runtime_errorPKc(b"CUDA error: device-side assert triggered")
time.sleep(600)
"""


def test_an_abort_is_judged_by_its_message_without_a_log_file(tmp_path: Path) -> None:
    program = tmp_path / "aborts.py"
    program.write_text(ABORTS)
    policy = "workers: {warm: false}\nrecovery: {no_progress_limit: 1, node_strikes: 1}\n"
    with Cluster(tmp_path / "run", program=[str(program)], policy=policy, preload=False) as c:
        a, b = c.start("a"), c.start("b")
        assert [a.wait_exit(), b.wait_exit()] == [76, 76]
        last = a.events("plan_committed")[-1]
        assert last["failure_class"] == "user_exception" and mentions(last["reason"], "device-side assert")
