"""What the log tells an operator who has several hosts."""

import signal

from tests.e2e.kit.separate_hosts import PROGRAM, separate_hosts

LINE = "lmres run -- torchrun --nnodes=2 --node-rank={} --master-addr=host0 train.py"
FAILS_ON_RANK_1 = 'import os, sys, time\nsys.exit(7) if os.environ["RANK"] == "1" else time.sleep(600)\n'


def test_advice_has_the_options_of_lmres_run_and_a_deleted_pod_returns_under_its_name(tmp_path):
    with separate_hosts(tmp_path) as site:
        first, deleted = [site.add(f"host{rank}").run(LINE.format(rank)) for rank in range(2)]
        first.wait_for("the run is protected")
        advice = first.log + first.host.sh("lmres status -v")
        assert advice.count("--checkpoints") == 2
        assert "checkpoint.durable.directory" not in advice and "--rdzv-id" not in advice

        deleted.send_signal(signal.SIGTERM)
        deleted.wait_exit()
        deleted.host.kill()
        returned = site.add("host1").run(LINE.format(1))
        site.wait("the recovery", lambda: site.events("recovery_completed"))
        site.finish([first, returned])

        assert first.find(r"a node has left the run: .*host1.*SIGTERM")
        assert first.find(r"incident 2: .*host1\S* has joined again, and keeps its place")
        assert not first.find(r"fault in|\(drain\)|takes the place of")


def test_the_summary_names_the_host_of_the_failed_rank_and_has_no_traceback_of_torchrun(tmp_path):
    with separate_hosts(tmp_path, files={"train.py": FAILS_ON_RANK_1}) as site:
        jobs = [site.add(f"host{rank}").run(LINE.format(rank)) for rank in range(2)]
        for job in jobs:
            assert job.wait_exit() == 1
            assert job.find(r"^ +host +: (\S+)\n +rank +: (\d+)") == [("host1", "1")]
            assert job.find("ChildFailedError") and not job.find("Traceback|no error file")


def test_a_training_that_has_ended_is_not_announced_as_protected(tmp_path):
    """The only snapshot of these few steps is that of the loop's end. The program then evaluates for a while."""
    files = {
        "train.py": PROGRAM.read_text() + 'while not Path("stop").exists():\n    time.sleep(0.1)\n',
        "policy.yaml": "schema_version: 1\ncheckpoint: {interval_steps: 3}\n",
    }
    with separate_hosts(tmp_path, files=files) as site:
        host = site.add("host0")
        job = host.run("lmres run --policy policy.yaml -- torchrun --standalone train.py --steps=3 --step-s=0")
        job.wait_for("^result")
        site.wait("the safe snapshot", lambda: host.ask("status")["restorable_step"] == 3)
        site.stop_program()
        assert job.wait_exit() == 0
        _, after_result = job.log.split("\nresult ")
        assert "the run is protected" not in after_result
