"""lmres undoes only what the run's own repeated code does to files that the run has written."""

import contextlib
import re
import signal
import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.frameworks import PYTHON
from tests.e2e.kit.prefixed import WAIT_S, Shell
from tests.e2e.kit.running import PROGRAMS

PROGRAM = PROGRAMS / "writes_files.py"
MAKES = "os.makedirs('out', exist_ok=True)"
CLEARS = "shutil.rmtree('out', ignore_errors=True); os.makedirs('out')"
CLEARS_IN_SHELL = "os.system('rm -rf out; mkdir out')"
SAVES = "torch.save([epoch], f'out/model-{epoch}.pt')"
MODELS = {f"model-{epoch}.pt" for epoch in range(1, 6)}
HELD = {"KILLS": "35", "HOLDS": "1"}


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    with Shell(tmp_path / "run", is_forked=True) as shell:
        yield shell
    assert not list(tmp_path.rglob(".lmres-stash*"))


def command(shell: Shell, options: str = "", *, interval: int = 1, ranks: int = 1, policy: str = "") -> str:
    (shell.folder / "policy.yaml").write_text(f"schema_version: 1\ncheckpoint.interval_steps: {interval}\n{policy}")
    return f"lmres run --policy policy.yaml {options} -- torchrun --nproc-per-node={ranks} {PROGRAM}"


@contextlib.contextmanager
def in_repeated_setup(shell: Shell, **env: str) -> Iterator[Path]:
    """Yield the output folder while a restarted setup waits, and then let the job finish."""
    job = shell.start(command(shell), **HELD, **env)
    shell.wait_for("in the repeated setup")
    yield shell.folder / "out"
    (shell.folder / "go").touch()
    assert job.wait(WAIT_S) == 0


def preempted(shell: Shell, line: str, **env: str) -> None:
    job = shell.start(line, CRAWLS_FROM="32", **env)
    shell.wait_for("crawling")
    job.send_signal(signal.SIGTERM)
    assert job.wait(WAIT_S) == 143


def names(folder: Path) -> set[str]:
    return {path.name for path in folder.iterdir()}


def results(shell: Shell) -> list[str]:
    return re.findall(r"RESULT .* (\S+)", shell.log)


def clean_result(tmp_path: Path, **env: str) -> list[str]:
    with Shell(tmp_path / "clean", is_forked=True) as shell:
        assert shell.run(f"torchrun --standalone {PROGRAM}", **env) == [0]
        return results(shell)


def rows(path: Path) -> list[tuple[str]]:
    with contextlib.closing(sqlite3.connect(path)) as database:
        return database.execute("select distinct name from results").fetchall()


def test_two_runs_with_one_id_keep_their_outputs_apart(shell):
    """The jobs of a sweep are started in one shared folder, and repeat their setups at the same time."""
    jobs = {}
    for name in ("a", "b"):
        (case := shell.folder / f"case-{name}").mkdir()
        env = {"SETUP": CLEARS.replace("out", name), "EPOCH": SAVES.replace("out", name)}
        env |= dict.fromkeys(("FINAL_DIR", "XDG_RUNTIME_DIR"), str(case))  # as on a host of its own
        line = command(shell, f"--id sweep --checkpoints files-{name}").replace("torchrun", "torchrun --standalone")
        jobs[name] = shell.start(line, **HELD, **env)
    wait_until("both repeated setups", lambda: shell.log.count("in the repeated setup") == 2, WAIT_S)
    for name, job in jobs.items():
        (shell.folder / f"case-{name}" / "go").touch()
        assert job.wait(WAIT_S) == 0
        assert names(shell.folder / name) == MODELS, shell.log
        assert name == "b" or not names(shell.folder / "b"), "the first job has not touched the second one's files"
    assert "cannot put back" not in shell.log


@pytest.mark.parametrize("runs", ["pass", "os.system('true')"], ids=["alone", "after a command"])
def test_what_the_user_and_another_job_do_during_a_restart_stays(shell, runs):
    out = shell.folder / "out"
    out.mkdir()
    for name in ("other.pt", "old.pt", "notes.txt"):
        (out / name).write_text("earlier")
    setup = f"{runs}; sqlite3.connect('out/all.db').execute('create table if not exists results (name)').close()"
    insert = "db = sqlite3.connect('out/all.db'); db.execute('insert into results values (\"ours\")'); db.commit()"
    with in_repeated_setup(shell, SETUP=setup, EPOCH=f"{SAVES}; {insert}; db.close(); del db"):
        (out / "new").write_text("final")
        (out / "new").replace(out / "other.pt")
        (out / "notes.txt").write_text("")
        (out / "old.pt").unlink()
        (out / "model-1.pt").rename(out / "kept.pt")
        assert (out / "model-2.pt").stat().st_nlink == 1, "deleting it frees its space"
        (out / "model-2.pt").unlink()
        with contextlib.closing(sqlite3.connect(out / "all.db")) as database, database:
            database.execute("delete from results")
            database.execute("insert into results values ('theirs')")
    assert names(out) == MODELS - {"model-1.pt", "model-2.pt"} | {
        "all.db",
        "kept.pt",
        "notes.txt",
        "other.pt",
    }
    assert ((out / "other.pt").read_text(), (out / "notes.txt").read_text()) == ("final", "")
    assert rows(out / "all.db") == [("theirs",), ("ours",)]


def test_a_setup_reads_the_file_that_it_has_just_written(shell, tmp_path):
    setup = "Path('config').write_text(os.environ['WEIGHT']); weight = float(Path('config').read_text())"
    job = shell.start(command(shell), SETUP=setup, WEIGHT="2", KILLS="35")
    shell.wait_protected()
    (shell.folder / "config").write_text("7")
    assert job.wait(WAIT_S) == 0
    assert results(shell) == clean_result(tmp_path, SETUP=setup, WEIGHT="2")


def test_a_job_with_other_settings_may_clear_a_cache_but_keeps_the_results(shell):
    fills = "Path(f'out/cache-{epoch % 2}').exists() or Path(f'out/cache-{epoch % 2}').write_text(sys.argv[1])"
    env = {"SETUP": CLEARS, "EPOCH": f"{SAVES}; {fills}; print('READ', Path(f'out/cache-{{epoch % 2}}').read_text())"}
    line = command(shell, "--checkpoints states --id cached")
    preempted(shell, f"{line} old", **env)
    assert shell.run(f"{line} new", **env) == [0]
    assert re.findall(r"READ (\w+)", shell.log) == ["old"] * 3 + ["new"] * 2
    assert names(shell.folder / "out") >= MODELS


CACHED = """
import os, shutil, sys, time, numpy, torch
scale = sys.argv[1]
if not os.path.exists(f"cache/for-{scale}"):
    shutil.rmtree("cache", ignore_errors=True)
    os.makedirs(f"cache/for-{scale}")

class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 40

    def __getitem__(self, index):
        if not os.path.exists(f"cache/{index}.npy"):
            numpy.save(f"cache/{index}.npy", numpy.full(8, float(scale), "float32"))
        return numpy.load(f"cache/{index}.npy")

model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.001)
loader = torch.utils.data.DataLoader(Samples(), 4, shuffle=True)
for epoch in range(4):
    for x in loader:
        model(x).pow(2).mean().backward()
        optimizer.step()
        print("JOB", scale, "READ", *set(x[:, 0].tolist()), "crawling" * (epoch == 2), flush=True)
        time.sleep(0.5 if epoch >= 2 and scale == "1.0" else 0.02)
"""


def test_the_batch_in_the_snapshot_is_fetched_again_if_its_cache_is_cleared(shell):
    (shell.folder / "cached.py").write_text(CACHED)
    line = command(shell, "--checkpoints states --id cached").replace(str(PROGRAM), "cached.py")
    preempted(shell, f"{line} 1.0")
    assert shell.run(f"{line} 2.0") == [0]
    assert set(re.findall(r"JOB 2.0 READ ([\d. ]*\d)", shell.log)) == {"2.0"} and "resumes at step 2" in shell.log


def test_a_torn_download_and_its_marker_stay_deleted(shell):
    setup = f"""{MAKES}
if os.path.exists('out/incomplete'): os.remove('out/incomplete'); os.remove('out/data')"""
    epoch = """
if epoch >= 3 and not os.path.exists('out/data'):
    Path('out/incomplete').touch(); Path('out/data').write_text('half'); die_once('download')
    Path('out/data').write_text('whole'); os.remove('out/incomplete')"""
    assert shell.run(command(shell), SETUP=setup, EPOCH=epoch) == [0]
    assert {path.name: path.read_text() for path in (shell.folder / "out").iterdir()} == {"data": "whole"}


@pytest.mark.parametrize("clears", [CLEARS, CLEARS_IN_SHELL], ids=["python", "shell"])
def test_data_that_the_setup_stages_takes_no_room_twice(shell, clears):
    with in_repeated_setup(shell, SETUP=f"{clears}; Path('out/data').write_bytes(bytes(2 << 20))", EPOCH=SAVES) as out:
        assert [path for path in shell.folder.rglob("data") if path.is_file()] == [out / "data"]
    assert names(out) == MODELS | {"data"}


@pytest.mark.parametrize("is_killed_at_once", [False, True], ids=["in the next step", "before a snapshot"])
def test_labels_that_the_loop_appends_and_reads_back_are_there_once(shell, tmp_path, is_killed_at_once):
    epoch = f"""
with open('labels', 'a') as file: file.write(f'{{epoch}} {{model.module.bias.sum().item()}}\\n')
del file
if epoch == 3 and {is_killed_at_once}: die_once('appended')
weight = float(len(Path('labels').read_text().splitlines()))"""
    assert shell.run(command(shell, interval=7), EPOCH=epoch, KILLS="" if is_killed_at_once else "32") == [0]
    assert results(shell) == clean_result(tmp_path, EPOCH=epoch)
    assert (shell.folder / "labels").read_text() == (tmp_path / "clean" / "labels").read_text()
    cut = [path.read_text() for path in shell.folder.glob("lmres-*/cut-labels-*")]
    assert [text[0] for text in cut] == ["3"] * is_killed_at_once


@pytest.mark.parametrize("weight", ["start / 10", "len(Path('labels').read_text().split())"], ids=["loop", "setup too"])
def test_a_newer_own_checkpoint_that_the_program_continues_from_keeps_its_labels(shell, tmp_path, weight):
    save = "torch.save([model.state_dict(), optimizer.state_dict(), {}], 'last.pt')"
    setup = f"""
if not os.path.exists('last.pt'): {save.format(0)}
*saved, start = torch.load('last.pt')
model.load_state_dict(saved[0]); optimizer.load_state_dict(saved[1]); del saved
if start: weight = float({weight}); model.module.register_buffer('no_snapshot_removes_this', torch.ones(1))"""
    epoch = f"""
os.replace('last.pt', 'previous.pt')
with open('labels', 'a') as file: print(torch.load('previous.pt')[2] // 10 + 1, file=file)
del file
weight = float(len(Path('labels').read_text().split()))
{save.format("10 * epoch")}
if epoch == 3: die_once('saved')"""
    assert shell.run(command(shell, interval=7), SETUP=setup, EPOCH=epoch) == [0]
    assert "continues from its own checkpoint (step 30)" in shell.log and "has its last lines again" in shell.log
    assert (shell.folder / "labels").read_text().split() == ["1", "2", "3", "4", "5"]
    assert results(shell) == clean_result(tmp_path, SETUP=setup, EPOCH=epoch)


def test_the_newest_numbered_folder_has_all_results_after_a_failed_retry(shell):
    setup = """
out = f'runs/exp{len(glob.glob("runs/exp*"))}'
os.makedirs(out)
if os.environ.get('LMRES_GENERATION') == '2': raise RuntimeError('the setup fails once')"""
    epoch = """
if epoch == 5 and is_first_time('raised'): raise RuntimeError('the last epoch fails once')
torch.save([epoch], f'{out}/model-{epoch}.pt')"""
    assert shell.run(command(shell), SETUP=setup, EPOCH=epoch) == [0]
    assert names(max((shell.folder / "runs").iterdir())) == MODELS


@pytest.mark.parametrize("declared", ["", "1"], ids=["unchanged", "two calls"])
def test_the_best_model_of_the_loop_survives_a_large_initial_one(shell, declared):
    setup = "torch.save(torch.zeros(100 << 20, dtype=torch.uint8), 'best.pt')"
    epoch = "if epoch == 2: torch.save(torch.ones(100 << 20, dtype=torch.uint8), 'best.pt')"
    assert shell.run(command(shell), SETUP=setup, EPOCH=epoch, KILLS="35", DECLARED=declared) == [0]
    assert torch.load(shell.folder / "best.pt").all()


@pytest.mark.skipif(not PYTHON.exists(), reason="needs the layer frameworks, which has TensorBoard")
def test_a_folder_that_a_library_names_after_the_time_gets_the_earlier_events(tmp_path):
    setup = "writer = __import__('torch.utils.tensorboard', fromlist=['']).SummaryWriter()"
    end = """
writer.close()
events = __import__('tensorboard.backend.event_processing.event_accumulator', fromlist=['']).EventAccumulator
print('STEPS', [event.step for event in events(writer.log_dir).Reload().Scalars('x')])"""
    with Shell(tmp_path / "run", PYTHON) as shell:
        env = {"SETUP": setup, "EPOCH": "writer.add_scalar('x', 1, epoch); writer.flush()", "END": end}
        assert shell.run(command(shell), KILLS="35", **env) == [0]
        assert len(names(shell.folder / "runs")) == 2 and "STEPS [1, 2, 3, 4, 5]" in shell.log


def test_a_setup_that_deletes_nothing_touches_no_output(shell):
    epoch = "for number in range(400): Path(f'out/{epoch}-{number}').touch()"
    job = shell.start(command(shell), SETUP=MAKES, EPOCH=epoch, CRAWLS_FROM="32")
    shell.wait_for("crawling")
    changed = {path: path.stat().st_ctime_ns for path in (shell.folder / "out").iterdir()}
    shell.kill_worker()
    shell.wait_for("recovered in")
    job.send_signal(signal.SIGTERM)
    job.wait(WAIT_S)
    assert {path: path.stat().st_ctime_ns for path in changed} == changed


@pytest.mark.parametrize("clears", [CLEARS, CLEARS_IN_SHELL], ids=["python", "shell"])
def test_the_job_after_one_that_was_killed_in_its_restart_has_all_files(shell, clears):
    line = command(shell, "--checkpoints states --id again")
    env = {"SETUP": clears, "EPOCH": SAVES}
    preempted(shell, line, **env)
    job = shell.start(line, HOLDS="1", **env)
    shell.wait_for("in the repeated setup")
    assert not names(shell.folder / "out")
    shell.kill_job(job)
    assert shell.run(line, **env) == [0]
    assert names(shell.folder / "out") == MODELS


def test_a_rank_that_clears_a_folder_loses_no_file_of_another_rank(shell):
    setup = f"if rank == 0: {CLEARS_IN_SHELL}"
    epoch = "Path(f'out/{rank}-{epoch}').write_text('result')"
    assert shell.run(command(shell, ranks=2), SETUP=setup, EPOCH=epoch, KILLS="35") == [0]
    assert names(shell.folder / "out") == {f"{rank}-{epoch}" for rank in (0, 1) for epoch in range(1, 6)}
