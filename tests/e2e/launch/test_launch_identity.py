"""Under ``lmres run`` a training never gets another one's state, a retry continues, and no restart loses work."""

import shutil
import signal

import pytest
import torch

from lmres.drill.cluster import free_port
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.prefixed import STATE, WAIT_S, Shell, experiment_results, plain_experiments
from tests.e2e.programs.state.common import net

pytestmark = pytest.mark.timeout(600)
TRAIN = "torchrun --standalone $P/experiment.py"
PREFIX = "lmres run --checkpoints ck --"
PRELOADING = "lmres run --policy $P/preload.yaml --checkpoints ck --"
TWO_SEEDS = f"bash -ec 'for seed in 1 2; do SEED=$seed OUT=out$seed {TRAIN}; done'"


@pytest.fixture(scope="module")
def two_seeds(tmp_path_factory):
    results = plain_experiments(tmp_path_factory.mktemp("two_seeds"), TWO_SEEDS)
    assert len(set(results.values())) == 2
    return results


def shell_with_helpers(folder):
    """Return a shell in which an edited copy of ``experiment.py`` finds its helper module."""
    shutil.copy(STATE / "common.py", folder)
    return Shell(folder, is_forked=True)


def files_in(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_a_script_trains_two_seeds_and_its_retry_continues_the_second(tmp_path, two_seeds):
    with Shell(tmp_path, is_forked=True) as shell:
        (tmp_path / "stop-out2").touch()
        assert shell.run(f"{PREFIX} {TWO_SEEDS}") == [1]
        assert shell.run(f"{PREFIX} {TWO_SEEDS}") == [0]
        assert experiment_results(tmp_path) == two_seeds
        assert shell.log.count("out1 rank 0 step 2\n") == shell.log.count("out2 rank 0 step 2\n") == 1
        assert {step["run_id"] for step in shell.ask("checkpoints list ck")["steps"]} == set(shell.run_ids())


def test_separate_jobs_beside_and_after_each_other_are_new_trainings(tmp_path, two_seeds):
    jobs = [f"env SEED={seed} OUT=out{seed} {PRELOADING} {TRAIN}" for seed in (1, 2)]
    with Shell(tmp_path, is_forked=True) as shell:
        (tmp_path / "kill-out1").touch()
        (tmp_path / "kill-out2").touch()
        assert shell.run(*jobs) == [0, 0]
        assert experiment_results(tmp_path) == two_seeds
        before = shell.log.count("out1 rank 0 step 2\n")
        assert shell.run(jobs[0]) == [0]
        assert shell.log.count("out1 rank 0 step 2\n") == before + 1
        assert len(set(shell.run_ids())) == 3


def test_only_the_same_training_continues_an_unfinished_one(tmp_path):
    line = f"{PRELOADING} torchrun --rdzv-backend=c10d --rdzv-endpoint=localhost:0 --rdzv-id=constant $P/experiment.py"
    settings = tmp_path / "settings.json"
    settings.write_text('{"dropout": 0.2}')
    pretrained = net().state_dict()
    torch.save(pretrained, tmp_path / "pretrained.pt")
    torch.save(pretrained, tmp_path / "pretrained-20260101.pt")
    with Shell(tmp_path, is_forked=True) as shell:
        (tmp_path / "stop-out").touch()
        assert shell.run(line) == [1]
        checkpoints = files_in(tmp_path / "ck")

        def refusal(**env):
            start = len(shell.log)
            assert shell.run(line, **env) == [64]
            assert files_in(tmp_path / "ck") == checkpoints
            assert f"--id={shell.run_ids()[0]}" in shell.log[start:]
            return shell.log[start:]

        assert "SEED has changed; the seed was 1, is 2" in refusal(SEED="2")
        assert "HP_DROPOUT has changed" in refusal(HP_DROPOUT="0.3")
        assert "PRETRAINED has changed" in refusal(PRETRAINED="pretrained-20260101.pt")
        settings.write_text('{"dropout": 0.5}')
        assert "settings.json has changed" in refusal()
        settings.write_text('{"dropout": 0.2}')
        torch.save(net().state_dict(), tmp_path / "pretrained.pt")
        assert "pretrained.pt has changed; the initial weights differ" in refusal()
        torch.save(pretrained, tmp_path / "pretrained.pt")
        assert shell.run(line, UNRELATED="1") == [0]
        assert shell.log.count("rank 0 step 2\n") == 1


@pytest.mark.parametrize("mode", ["restart", "quorum"])
def test_a_retry_of_two_hosts_that_loads_its_own_checkpoint_continues(tmp_path, mode):
    (tmp_path / "policy.yaml").write_text(f"schema_version: 1\nmode: {mode}\nrecovery: {{on_no_standby: fail}}")
    common = f"--nnodes=2 --master-addr=127.0.0.1 --master-port={free_port()} $P/experiment.py --own-checkpoint"
    prefix = "lmres run --policy policy.yaml --checkpoints ck --"
    lines = [f"{prefix} torchrun --node-rank={rank} {common}" for rank in (0, 1)]
    with Shell(tmp_path, is_forked=True) as shell:
        (tmp_path / "stop-out").touch()
        assert shell.run(*lines) == [1, 1]
        assert shell.run(*lines, SEED="2", OUT="other") == [64, 64]
        assert shell.run(*lines) == [0, 0]
        assert shell.log.count("rank 0 step 2\n") == 1
        assert len(set(shell.run_ids())) == 1


def test_a_setup_inside_a_loop_continues_unless_its_wrapper_passes_other_arguments(tmp_path):
    source = (STATE / "experiment.py").read_text()
    (tmp_path / "trials.py").write_text(source.replace("\nmain()", "\nfor trial in range(1):\n    main()"))
    (tmp_path / "worker.sh").write_text("exec python trials.py --rate=$RATE")
    line = f"{PREFIX} torchrun --standalone --no-python bash worker.sh"
    with Shell(tmp_path, PYTHONPATH=str(STATE)) as shell:
        (tmp_path / "stop-out").touch()
        assert shell.run(line, RATE="0.01") == [1]
        assert shell.run(line, RATE="0.02") == [64]
        assert "argument 1 has changed" in shell.log
        assert shell.run(line, RATE="0.01") == [0]
        assert shell.log.count("rank 0 step 2\n") == 1


def test_edited_code_does_not_get_the_result_of_a_finished_training(tmp_path):
    source = (STATE / "experiment.py").read_text()
    line = f"{PRELOADING} bash -ec 'torchrun --standalone train.py; exit 3'"
    with shell_with_helpers(tmp_path) as shell:
        (tmp_path / "train.py").write_text(source)
        assert shell.run(line) == [3]
        (tmp_path / "train.py").write_text(source.replace("cross_entropy", "multi_margin_loss"))
        assert shell.run(line) == [64]
        assert "train.py has changed" in shell.log


def test_a_wrapper_keeps_its_signal_and_restarted_workers_keep_their_input(tmp_path):
    (tmp_path / "train.py").write_text(
        "import os, sys, time\n"
        "print('read', sys.stdin.read(), flush=True)\n"
        "while not os.path.exists('trapped'): time.sleep(0.1)\n"
        "sys.exit(os.environ['LMRES_GENERATION'] == '1')\n"
    )
    script = "trap 'touch trapped' USR1; echo five | torchrun --max-restarts=1 train.py & wait $!; wait $!"
    (tmp_path / "job.sh").write_text(script)
    with Shell(tmp_path) as shell:
        run = shell.start("lmres run -- bash job.sh")
        shell.wait_for("read five")
        run.send_signal(signal.SIGUSR1)
        assert run.wait(WAIT_S) == 0
        assert shell.log.count("read five") == 2


def test_a_program_that_skips_a_finished_training_is_continued_and_keeps_its_background_work(tmp_path):
    """Its ranks also meet through a file, in which the stopped workers leave their addresses."""
    source = (STATE / "experiment.py").read_text()
    source = source.replace('args.store and f"tcp://{args.store}"', repr(f"file://{tmp_path}/store"))
    upload = "timeout 100 sh -c 'until [ -e ended ]; do sleep 0.1; done; touch uploaded' &"
    ending = f'\nif not os.path.exists("out/last.pt"):\n    main()\n    os.system("{upload}")'
    (tmp_path / "train.py").write_text(source.replace("\nmain()", ending))
    (tmp_path / "kill-out").touch()
    with shell_with_helpers(tmp_path) as shell:
        assert shell.run("lmres run -- torchrun --standalone --nproc-per-node=2 train.py --own-checkpoint") == [0]
        (tmp_path / "ended").touch()
        wait_until("the upload in the background", (tmp_path / "uploaded").exists, WAIT_S)
        assert len(experiment_results(tmp_path)) == 2
        assert shell.log.count("rank 0 step 2\n") == 1
        assert not (tmp_path / "store").exists()


def test_an_error_after_the_last_save_is_not_skipped_by_an_added_restart(tmp_path):
    source = (STATE / "experiment.py").read_text().replace("step % 5 == 0", "step == STEPS")
    failing = 'time.sleep(0.1)\n        assert step < STEPS, "the last evaluation fails"\n'
    (tmp_path / "train.py").write_text(source.replace("fail_if_planted(out, step)\n", failing))
    with shell_with_helpers(tmp_path) as shell:
        assert shell.run(f"{PRELOADING} torchrun --standalone train.py --own-checkpoint") == [76]
        assert "the last evaluation fails" in shell.log.rpartition("exit code 76")[2]


def test_outputs_follow_a_program_that_changes_into_a_new_folder_at_each_start(tmp_path):
    source = (STATE / "experiment.py").read_text().replace("step % 5 == 0", "step == 1")
    source = source.replace('Path(f"kill-{out}")', 'Path("../kill")')
    ending = '\nimport tempfile\nos.chdir(tempfile.mkdtemp(dir="."))\nmain()\ntorch.load("out/last.pt")'
    (tmp_path / "train.py").write_text(source.replace("\nmain()", ending))
    (tmp_path / "kill").touch()
    with shell_with_helpers(tmp_path) as shell:
        assert shell.run(f"{PREFIX} torchrun --standalone train.py --own-checkpoint") == [0]
        assert [each["level"] for each in shell.events("recovery_completed")] == ["exact"]


def test_ctrl_c_reaches_the_program_as_a_keyboard_interrupt(tmp_path):
    source = (STATE / "experiment.py").read_text().replace("STEPS = 40", "STEPS = 10**6")
    ending = '\ntry:\n    main()\nexcept KeyboardInterrupt:\n    Path("interrupted").touch()'
    (tmp_path / "train.py").write_text(source.replace("\nmain()", ending))
    with Shell(tmp_path, PYTHONPATH=str(STATE)) as shell:
        run = shell.start(f"{PREFIX} torchrun --standalone train.py")
        shell.wait_protected()
        run.send_signal(signal.SIGINT)
        assert run.wait(WAIT_S) == 77
        assert (tmp_path / "interrupted").exists()


def test_workers_keep_the_rendezvous_id_of_their_command(tmp_path):
    (tmp_path / "train.py").write_text("import os; os.mkdir(os.environ['TORCHELASTIC_RUN_ID'])")
    options = "--rdzv-backend=c10d --rdzv-endpoint=localhost:0 --rdzv-id=1001"
    with Shell(tmp_path, is_forked=True) as shell:
        assert shell.run(f"{PREFIX} torchrun {options} train.py") == [0]
        assert (tmp_path / "1001").is_dir()


def test_a_finished_run_with_an_explicit_id_refuses_another_seed(tmp_path):
    line = f"lmres run --id mine --checkpoints ck -- {TRAIN}"
    with Shell(tmp_path, is_forked=True) as shell:
        assert shell.run(line) == [0]
        assert shell.run(line, SEED="2") == [64]
        assert "the seed was 1, is 2" in shell.log


def test_hosts_that_disagree_on_the_id_end_at_once(tmp_path):
    common = f"--nnodes=2 --master-addr=127.0.0.1 --master-port={free_port()} $P/experiment.py"
    lines = [f"torchrun --node-rank={rank} {common} --name=run-12000{rank}" for rank in (0, 1)]
    with Shell(tmp_path, is_forked=True) as shell:
        assert shell.run(*(f"{PRELOADING} {line}" for line in lines)) == [64, 64]
        assert shell.log.count("the same --id") == 2 and "'--name=run-120001' is not in the command" in shell.log
        assert shell.run(*(f"lmres run --id mine --checkpoints ck -- {line}" for line in lines)) == [0, 0]


@pytest.mark.parametrize(("restarts", "starts"), [(0, 1), (1, 2)])
def test_an_unprotected_program_is_restarted_only_as_often_as_the_command_asks(tmp_path, restarts, starts):
    program = "import os\nprint('start', file=open('last.pt', 'a'), flush=True)\nos.kill(os.getpid(), 9)\n"
    (tmp_path / "train.py").write_text(program)
    with Shell(tmp_path, is_forked=True) as shell:
        assert shell.run(f"lmres run -- torchrun --standalone --max_restarts {restarts} train.py") == [1]
        assert (tmp_path / "last.pt").read_text() == "start\n" * starts
        assert "--max-restarts" in shell.log
