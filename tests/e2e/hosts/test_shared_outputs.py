"""A restart loses and mixes up no output on a shared file system, whatever that lacks."""

import re
import zipfile
from pathlib import Path

import pytest
import torch

from tests.e2e.kit.mounts import NETWORK_DISK, mount_network_disk, mounted
from tests.e2e.kit.separate_hosts import separate_hosts
from tests.e2e.resume.test_foreign_files import (
    CLEARS,
    CLEARS_IN_SHELL,
    MODELS,
    PROGRAM,
    SAVES,
    command,
    names,
    preempted,
    shell,
)

__all__ = ["shell"]

POLICY = {"policy.yaml": "schema_version: 1\ncheckpoint.interval_steps: 1\n"}
LAUNCH = (
    "lmres run --standbys {} --policy /mnt/local/policy.yaml -- torchrun --nnodes={} --rdzv-backend=c10d"
    " --rdzv-endpoint={}:29400 --rdzv-id=job --rdzv-conf=last_call_timeout=120 /mnt/local/train.py"
)
BUCKET = "--no-links --clock-offset-s=-3600"
FILE_SERVER = "--clock-offset-s=3600"
SETUP = """
{clears}
torch.distributed.barrier()
os.makedirs('out', exist_ok=True)
chosen = [None]
if rank == 0:
    chosen[0] = f'runs/exp{{len(glob.glob("runs/exp*"))}}'
    os.makedirs(chosen[0])
    torch.save('initial', 'best.pt')
torch.distributed.broadcast_object_list(chosen)
"""
EPOCH = """
for part in range(20): torch.save(f'model {rank} {epoch} {part}', f'out/model-{rank}-{epoch}-{part}.pt')
torch.save(f'scores {rank} {epoch}', f'{chosen[0]}/scores-{rank}-{epoch}.pt')
with open(f'out/log-{rank}', 'a') as file: file.write(f'{rank} {epoch}\\n')
del file
if rank == 0 and epoch == 2: torch.save('the best of all epochs', 'best.pt')
"""
OF_BYSTANDER = {"other/model-0-1.pt": "another job's model", "notes.txt": "the user's notes"}


def contents(folder: Path) -> dict[str, str]:
    files = {str(path.relative_to(folder)): path for path in folder.rglob("*") if path.is_file()}
    return {name: torch.load(path) if zipfile.is_zipfile(path) else path.read_text() for name, path in files.items()}


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("disk", "clears", "standbys"),
    [
        pytest.param(BUCKET, "shutil.rmtree('out', ignore_errors=True)", 0, id="python on each rank"),
        pytest.param(FILE_SERVER, "os.system('rm -rf out')", 0, id="shell on each rank"),
        pytest.param(BUCKET, "if rank == 0: os.system('rm -rf out')", 1, id="shell on a standby"),
    ],
)
def test_hosts_with_their_own_mounts_end_with_the_files_of_a_clean_run(tmp_path, disk, clears, standbys):
    """The setup clears a folder, takes the next numbered one, and overwrites ``best.pt``. There are two restarts."""
    with separate_hosts(tmp_path, program=PROGRAM, files=POLICY, is_shared=True) as site:
        hosts = [site.add(name) for name in ("first", "second", "spare")[: 2 + standbys]]
        for host in hosts:
            mount_network_disk(host, disk)
        line = LAUNCH.format(standbys, len(hosts), hosts[-1].name)
        env = {"SETUP": SETUP.format(clears=clears), "EPOCH": EPOCH, "FINAL_DIR": "/mnt/local"}
        env |= {"KILLS": "25", "CRAWLS_FROM": "43"} if standbys else {"KILLS": "25 45"}
        jobs = [host.run(line, cwd=NETWORK_DISK, **env) for host in hosts]

        site.wait("the first outputs", (site.shared / "out/log-0").exists)
        (site.shared / "other").mkdir()
        torch.save(OF_BYSTANDER["other/model-0-1.pt"], site.shared / "other/model-0-1.pt")
        (site.shared / "notes.txt").write_text(OF_BYSTANDER["notes.txt"])
        if standbys:
            jobs[0].wait_for("crawling")
            jobs.pop(0).host.kill()
        assert [job.wait_exit() for job in jobs] == [0, 0]

        recoveries = {(event["generation"], event["level"]) for event in site.events("recovery_completed")}
        assert recoveries == {(2, "exact"), (3, "exact")}
        newest = max((site.shared / "runs").iterdir()).name
        expected = {**OF_BYSTANDER, "best.pt": "the best of all epochs"}
        for rank in (0, 1):
            expected[f"out/log-{rank}"] = "".join(f"{rank} {epoch}\n" for epoch in range(1, 6))
            for epoch in range(1, 6):
                expected |= {f"out/model-{rank}-{epoch}-{n}.pt": f"model {rank} {epoch} {n}" for n in range(20)}
                expected[f"runs/{newest}/scores-{rank}-{epoch}.pt"] = f"scores {rank} {epoch}"
        found = contents(site.shared)
        earlier = {name for name in found if name.startswith("runs/") and newest not in name}
        assert {name: value for name, value in found.items() if name not in earlier} == expected
        assert all(found[name] == expected[f"runs/{newest}/{Path(name).name}"] for name in earlier)
        assert not list(site.shared.rglob(".lmres-*"))


MOUNTS = {
    "another owner": ("--force-user=nobody", "--chown-ignore", "--perms=a+rwX"),
    "cached metadata": ("-o", "attr_timeout=60,entry_timeout=60,negative_timeout=60"),
}


@pytest.mark.parametrize("clears", [CLEARS, CLEARS_IN_SHELL], ids=["python", "shell"])
@pytest.mark.parametrize("mount", MOUNTS)
def test_a_cleared_folder_comes_back_on_a_shared_file_system(shell, mount, clears):
    with mounted(shell.folder / "server", shell.folder / "shared", *MOUNTS[mount]):
        env = {"SETUP": f"os.chdir('shared'); {clears}", "EPOCH": SAVES, "KILLS": "25 45"}
        assert shell.run(command(shell), **env) == [0]
    assert names(shell.folder / "server/out") == MODELS


def test_a_second_job_is_refused_although_locks_hold_only_within_a_host(shell):
    folder = shell.folder
    with mounted(folder / "server", folder / "a"), mounted(folder / "server", folder / "b"):
        first = shell.start(command(shell, "--checkpoints a --id twice"), CRAWLS_FROM="5")
        shell.wait_for("crawling")
        assert shell.run("lmres save") == [0]
        (folder / "other").mkdir()
        second = command(shell, "--checkpoints b --id twice")
        assert shell.run(second, XDG_RUNTIME_DIR=str(folder / "other")) == [64]
        (step,) = re.findall(r"the checkpoint of step (\d+) is written", shell.log)
        assert shell.run(f"lmres rollback --checkpoints b {step}") != [0] and "a job is training" in shell.log
        assert first.poll() is None and "taken over" not in shell.log


def test_a_state_that_is_set_aside_is_found_although_it_has_another_owner(shell):
    with mounted(shell.folder / "server", shell.folder / "shared", *MOUNTS["another owner"]):
        line = command(shell, "--id again")
        preempted(shell, line, LMRES_SET_ASIDE_IN="shared")
        assert shell.run(line, LMRES_SET_ASIDE_IN="shared", EPOCH="print('EPOCH', epoch)") == [0]
    assert re.findall(r"EPOCH (\d)", shell.log) == ["4", "5"]
