"""The README's three commands for several hosts, read from the page: each trains, loses a host and ends bit for bit.

The hosts have their own homes and disks. ``/scratch`` is either one shared file system or local to each host. The
README's eight workers on each host take minutes on a small machine, so the tests start one or two.
"""

import os
import re
import shutil

import pytest

from tests.e2e.kit.frameworks import PYTHON
from tests.e2e.kit.host_slurm import start_slurm
from tests.e2e.kit.host_story import HostStory
from tests.e2e.kit.separate_hosts import PROGRAM, separate_hosts
from tests.support.pages import blocks
from tests.support.repository import ROOT

pytestmark = pytest.mark.timeout(1200)

HOSTS = ("host0", "host1", "host2")
FSDP_YAML = """
compute_environment: LOCAL_MACHINE
distributed_type: FSDP
fsdp_config: {fsdp_version: 2, fsdp_auto_wrap_policy: NO_WRAP}
use_cpu: false
num_machines: 2
num_processes: 2
main_process_ip: host0
main_process_port: 29500
"""


def readme_command(word, workers=1):
    """Return the README's only command with this word, for so many workers on each host."""
    code = "".join(text for _, text in blocks(ROOT / "README.md")).replace("\\\n", "")
    (line,) = (line for line in code.splitlines() if word in line.split())
    return line.replace("--nproc-per-node=8", f"--nproc-per-node={workers}")


@pytest.mark.parametrize("scratch", ["shared", "local"])
def test_accelerate_launch(tmp_path, scratch):
    """The command has no standby, so a new host takes the place of the lost one. The state is sharded."""
    assert PYTHON.exists(), f"{PYTHON} is missing; run tests/run.sh --release frameworks"
    line = readme_command("accelerate")
    program = PROGRAM.with_name("hosts_accelerate.py")
    with separate_hosts(tmp_path, program=program, is_shared=scratch == "shared", shared_at="/scratch") as site:
        site.env["PATH"] = os.pathsep.join([str(PYTHON.parent), site.env["PATH"]])
        story = HostStory(site)

        def add(name, rank):
            host = story.add(name)
            host.path("fsdp.yaml").write_text(f"{FSDP_YAML}machine_rank: {rank}\n")
            return host

        survivor, lost = (host.run(line) for host in (add("host0", 0), add("host1", 1)))
        story.wait_protected()
        lost.host.power_off()
        jobs = [survivor, add("host2", 1).run(line)]
        story.replaces(lost.host, "host2")
        site.stop_program()
        assert [job.wait_exit() for job in jobs] == [0, 0]
        story.assert_no_other_recovery()

        (result,) = survivor.results()
        plain_line = f"{line.partition(' -- ')[2]} --steps={result.split()[0]} --step-s=0"
        survivor.host.wait_closed(29500)
        for job in jobs:
            job.host.path("stop").unlink()
        plain_jobs = [job.host.run(plain_line) for job in jobs]
        assert [job.wait_for("^result (.*)\n") for job in jobs + plain_jobs] == [[result]] * 4


@pytest.mark.parametrize(("store", "workers"), [("tcp", 1), ("etcd", 2)])
def test_srun(tmp_path, store, workers):
    """The command has no checkpoint directory. It uses etcd where that is installed."""
    if store == "etcd" and shutil.which("etcd") is None:
        pytest.skip("no etcd here: apt-get install etcd-server")
    line = readme_command("srun", workers)
    with separate_hosts(tmp_path) as site:
        story = HostStory(site)
        login = start_slurm(site, [story.add(name) for name in HOSTS])
        job = login.run(line, **({"PET_RDZV_CONF": "store_type=tcp"} if store == "tcp" else {}))
        story.wait_protected(standbys=1)
        assert ("store etcd" in job.log) == (store == "etcd")

        lost = story.victim()
        lost.power_off()
        login.sh(f"scontrol update nodename={lost.name} state=down reason=lost")  # as Slurm does after five minutes
        story.replaces(lost, story.standby())
        site.stop_program()
        job.wait_exit()  # its exit code tells of the lost node
        assert [each["outcome"] for each in story.events("run_finished")] == ["succeeded"] * 2
        site.assert_clean_results([job], ranks=2 * workers)
        story.assert_no_other_recovery()


@pytest.mark.parametrize("scratch", ["shared", "local"])
def test_torchrun(tmp_path, scratch):
    line = readme_command("--rdzv-backend=lm_resiliency")
    (policy,) = (text for _, text in blocks(ROOT / "README.md") if text.startswith("# policy.yaml\n"))
    files = {"policy.yaml": policy}
    with separate_hosts(tmp_path, files=files, is_shared=scratch == "shared", shared_at="/scratch") as site:
        story = HostStory(site, " ".join(re.findall(r"--rdzv-(?:endpoint|id)=\S+", line)))
        jobs = [host.run(line) for host in [story.add(name) for name in HOSTS]]
        story.wait_protected(standbys=1)

        lost = story.victim()
        lost.power_off()
        story.replaces(lost, story.standby())
        site.finish([job for job in jobs if job.host is not lost])
        story.assert_no_other_recovery()


def labels(text):
    """Return the words of each line up to its first figure. They change only if the layout of the output does."""
    return {re.split(r"[\d(]", " ".join(line.split()))[0] for line in text.splitlines()}


def test_the_page_on_watching_shows_real_output(tmp_path):
    """To renew the page, copy from the file ``outputs.txt`` that this test writes to its folder."""
    shown = {text.partition("\n")[0]: text.partition("\n")[2] for _, text in blocks(ROOT / "docs/watching.md")}
    torchrun = "torchrun --nnodes=3 --rdzv-endpoint=host0:29400 --rdzv-backend=c10d train.py"
    with separate_hosts(tmp_path, is_shared=True, shared_at="/scratch") as site:
        story = HostStory(site)
        hosts = [story.add(name) for name in HOSTS]
        line = f"lmres run --id my-run --standbys 1 --checkpoints /scratch/ck -- {torchrun}"
        jobs = {host.name: host.run(line) for host in hosts}
        story.wait_protected(standbys=1)
        jobs[story.active()[1]].kill_worker()
        story.recovers("process_crash", story.active())
        story.wait_protected(standbys=1)
        site.wait("the steady cost", lambda: hosts[0].ask("status")["cost_share"])

        commands = ("lmres status", "lmres status --verbose", "lmres incidents last")
        outputs = {command: hosts[0].sh(command) for command in commands}

    (tmp_path / "outputs.txt").write_text("".join(f"$ {command}\n{text}" for command, text in outputs.items()))
    for command, text in outputs.items():
        assert labels(shown[f"$ {command}"]) - {"..."} <= labels(text), text
