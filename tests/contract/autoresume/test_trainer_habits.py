"""Habits of real trainers that a resume must survive at its first attempt."""

import tarfile
import textwrap
import zipfile

import pytest

from tests.contract.resume_kit import Trial
from tests.corpus.row import PROGRAMS as CORPUS

PROGRAM = """
import os, sys
import torch

torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
step, shown = 0, []
SETUP

def train_epoch():
    global step
    for x in torch.randn(4, 2, 4):
        loss = model(x).pow(2).mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        step += 1
STEP
    return loss.item()

for epoch in range(3):
EPOCH
END
print(step, model.weight.sum().item(), shown)
"""


def trial_of(nursery, folder, setup="", step="pass", epoch="train_epoch()", end="", env=None):
    parts = {
        "SETUP": textwrap.dedent(setup),
        "STEP": textwrap.indent(textwrap.dedent(step), " " * 8),
        "EPOCH": textwrap.indent(textwrap.dedent(epoch), " " * 4),
        "END": textwrap.dedent(end),
    }
    source = PROGRAM
    for name, text in parts.items():
        source = source.replace(name, text)
    (folder / "habits.py").write_text(source)
    return Trial(nursery, folder, str(folder / "habits.py"), env=env)


def resumed_exactly(trial, step, **given):
    recorded = trial.recorded(step)
    life = trial.resumed(step, **given)
    assert life.codes == [0] * trial.ranks, (life.noted("failure"), life.err)
    assert life.level == ("exact", "")
    assert [out.splitlines()[-1] for out in life.out] == [out.splitlines()[-1] for out in recorded.out]
    return life


@pytest.mark.parametrize(
    "statement",
    [
        "shown.append(round(train_epoch(), 4))",
        "shown.append('%.3f' % -train_epoch() ** 2)",
        "table[epoch] = train_epoch(); shown = table.tolist()",
        "plateau.step(train_epoch())",
        "if train_epoch() < 9: shown.append(epoch)",
        "low, high = sorted((train_epoch(), 0.0)); shown.append(high)",
    ],
)
def test_the_rest_of_a_statement_whose_call_was_abandoned_is_skipped(nursery, tmp_path, statement):
    setup = "table = torch.zeros(3); plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)"
    resumed_exactly(trial_of(nursery, tmp_path, setup, epoch=statement), 6)


def test_nothing_computes_with_the_result_of_a_blocked_command(nursery, tmp_path):
    epoch = """
        size = int(subprocess.check_output(["echo", "7"])) % 4
        shown.append(max(size, 1))
        train_epoch()
    """
    resumed_exactly(trial_of(nursery, tmp_path, "import subprocess", epoch=epoch), 6)


def test_the_last_attempt_fails_rather_than_train_the_steps_again(nursery, tmp_path):
    trial = trial_of(nursery, tmp_path)
    trial.recorded(6)
    script = tmp_path / "habits.py"
    script.write_text(script.read_text().replace("train_epoch", "run_one"))
    life = trial.resumed(6, settings={"failures": 2, "direct": True})
    ((_, message, kind),) = life.noted("failure")
    assert kind == "ResumeError" and "would train its 6 steps again" in message and not life.noted("captured")


def test_the_last_attempt_makes_only_the_remaining_steps(program):
    trial = program(str(CORPUS / "partial_accumulation.py"), ranks=2)
    trial.recorded(30)
    life = trial.resumed(30, settings={"failures": 2, "direct": True, "accept": "any"})
    assert life.codes == [0, 0] and life.noted("captured")[-1][1] <= 40, life.err


@pytest.mark.parametrize("record", ["loss.item()", "loss.detach()", "loss.detach().numpy().copy()"])
def test_a_rerun_step_sees_a_count_with_its_records(nursery, tmp_path, record):
    setup = f"""
        sys.path.append({str(CORPUS / "site-packages")!r})
        import tally
        losses, late = tally.Tally(), None
        def make():
            class Late: ...
            return Late()
    """
    step = f"losses.add({record}); late = make() if step == 6 else late"
    trial = trial_of(nursery, tmp_path, setup, step, end="shown = [float(each.value) for each in losses.records]")
    script = tmp_path / "habits.py"
    script.write_text(script.read_text().replace("global step", "global step, late"))
    resumed_exactly(trial, 10)


UPLOADER = """
    import concurrent.futures, queue, threading, time
    class Uploader:
        def __init__(self):
            self.jobs, self.pending, self.last = queue.QUEUE(), 0, None
            INIT
            threading.Thread(target=self.work, daemon=True).start()
        def work(self):
            while True:
                job = self.jobs.get()
                time.sleep(0.03)
                FINISH
        def submit(self):
            SUBMIT
    uploader = Uploader()
"""
WAITS = {
    "event": (
        "pass",
        "job[1].set()",
        "self.last and self.last.wait(); self.last = threading.Event()",
        "(1, self.last)",
    ),
    "future": (
        "pass",
        "job.set_result(1)",
        "self.last and self.last.result(); self.last = concurrent.futures.Future()",
        "self.last",
    ),
    "flag": (
        "self.idle = threading.Event(); self.idle.set()",
        "self.idle.set()",
        "self.idle.wait(); self.idle.clear()",
        "1",
    ),
    "semaphore": ("self.slots = threading.BoundedSemaphore()", "self.slots.release()", "self.slots.acquire()", "1"),
    "condition": (
        "self.changed = threading.Condition()",
        "with self.changed: self.pending -= 1; self.changed.notify()",
        "with self.changed: self.changed.wait_for(lambda: not self.pending); self.pending += 1",
        "1",
    ),
    "reply": (
        "self.replies = queue.Queue()",
        "self.replies.put(job)",
        "self.pending and shown.append(self.replies.get()); self.pending = 1",
        "step",
    ),
}


@pytest.mark.parametrize("kind", [*WAITS, "event, in C"])
def test_nothing_waits_for_a_job_that_died_with_the_old_process(nursery, tmp_path, kind):
    init, finish, wait, job = WAITS[kind.partition(",")[0]]
    setup = UPLOADER.replace("INIT", init).replace("FINISH", finish)
    setup = setup.replace("SUBMIT", f"{wait}\n            self.jobs.put({job})")
    setup = setup.replace("QUEUE", "SimpleQueue" if "," in kind else "Queue")
    resumed_exactly(trial_of(nursery, tmp_path, setup, "uploader.submit()"), 6)


@pytest.mark.parametrize("name", ["log.zip", "log.tar", "log.tar.gz", "log.tar.xz"])
def test_an_open_archive_keeps_its_members_or_reports_their_loss(nursery, tmp_path, name):
    mode = "w:" + name.partition(".tar")[2][1:]
    setup = f"""
        import io, tarfile, zipfile
        archive = zipfile.ZipFile({name!r}, "w", 8) if {name!r}.endswith("zip") else tarfile.open({name!r}, {mode!r})
        def add(name, data):
            info = tarfile.TarInfo(name); info.size = len(data)
            archive.writestr(name, data) if hasattr(archive, "writestr") else archive.addfile(info, io.BytesIO(data))
        add("settings", b"lr")
    """
    trial = trial_of(nursery, tmp_path, setup, "add(f'step{step}', b'%d' % step * 300)", end="archive.close()")
    trial.recorded(6, 8)
    life = trial.resumed(6, files=8, settings={"accept": "any"})
    path = tmp_path / "resume6" / "r0" / name
    if name.endswith("zip"):
        with zipfile.ZipFile(path) as archive:
            members = [(each, archive.read(each)) for each in archive.namelist()]
    else:
        with tarfile.open(path) as archive:
            members = [(each.name, archive.extractfile(each).read()) for each in archive]
    if name.endswith("xz"):  # its compressor writes nothing before the end
        assert life.level[0] == "state" and "lacks 6 of its 7 earlier members" in life.level[1]
    else:
        assert life.level == ("exact", "")
        assert members == [("settings", b"lr"), *((f"step{step}", b"%d" % step * 300) for step in range(1, 13))]


@pytest.mark.parametrize(
    "check",
    [
        "if os.path.exists('out'): raise FileExistsError\nos.makedirs('out')",
        "assert not pathlib.Path('out').is_dir()\npathlib.Path('out').mkdir()",
        "os.makedirs('out', exist_ok=True)\nif len(os.listdir('out')) > 0: sys.exit('not empty')",
        "out = pathlib.Path('out')\nif out.exists() and any(out.iterdir()): raise ValueError\nout.mkdir(exist_ok=True)",
        "os.mkdir('out')\nif not os.path.isdir('out'): raise ValueError",
    ],
    ids=["raise", "assert", "exit", "listing", "mkdir"],
)
def test_a_retried_setup_passes_its_check_for_an_existing_output_folder(nursery, tmp_path, check):
    setup = f"import pathlib\n{check}\npathlib.Path('out/settings').write_text('lr')"
    resumed_exactly(trial_of(nursery, tmp_path, setup), 6, settings={"has_set_up_failed": True})


def test_a_search_for_a_free_folder_still_sees_the_old_one(nursery, tmp_path):
    setup = """
        for number in range(9):
            try:
                os.mkdir(f"run{number}")
                break
            except FileExistsError:
                pass
    """
    trial = trial_of(nursery, tmp_path, setup)
    trial.recorded(6)
    assert trial.resumed(6).codes == [0] and (tmp_path / "resume6" / "r0" / "run1").is_dir()


def test_a_state_that_cannot_be_captured_is_named_as_the_program_knows_it(nursery, tmp_path):
    trial = trial_of(nursery, tmp_path, "model.register_buffer('draft', torch.zeros(2, device='meta'))")
    life = trial.live("record", "record", keep=[2], images=tmp_path / "images")
    message = str(life.noted("suspended"))
    assert "buffer 'draft' of model 0 (model, Linear)" in message and "retried" not in message, message


def test_a_table_with_several_local_shards_or_none_is_restored(nursery, tmp_path):
    setup = """
        import torch.distributed as dist
        from torch.distributed._shard.sharded_tensor import Shard, init_from_local_shards
        dist.init_process_group("gloo")
        rows = [] if dist.get_rank() else [(torch.zeros(2, 4), [0, 0]), (torch.ones(2, 4), [2, 0])]
        table = init_from_local_shards([Shard.from_tensor_and_offsets(*each, 0) for each in rows], 4, 4)
        del rows
        fused = torch.optim.Optimizer([torch.zeros(1)], {})
        fused.param_groups[0]["params"] = [table]
    """
    step = "for shard in table.local_shards(): shard.tensor += loss.detach()"
    end = "shown = [shard.tensor.sum().item() for shard in table.local_shards()]"
    trial = trial_of(nursery, tmp_path, setup, step, end=end)
    trial.ranks = 2
    life = resumed_exactly(trial, 6)
    assert "lmres/adapters" not in "".join(life.err)


WINDOWS = """
import torch
from torch.utils.data import DataLoader

def with_norm(batches):
    group = []
    for batch in batches:
        group.append(batch)
        if len(group) == 2:
            for each in group:
                yield each, len(group)
            group = []
    for each in group:
        yield each, len(group)

def fit():
    torch.manual_seed(0)
    loader = DataLoader(torch.randn(24, 5), batch_size=2)
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    window, count = [], 0
    for epoch in range(2):
        for batch in loader:
            window.append((batch[:, 1:],))
            if len(window) < 2:
                continue
            for (x,), norm in with_norm(window):
                (model(x).pow(2).mean() / norm).backward()
                count += 1
                if count % 2 == 0:
                    optimizer.step()
                    optimizer.zero_grad()
            window.clear()
    print(count, model.weight.sum().item())

fit()
"""


def test_a_loop_over_windows_of_sliced_batches(nursery, tmp_path):
    (tmp_path / "windows.py").write_text(WINDOWS)
    trial = Trial(nursery, tmp_path, str(tmp_path / "windows.py"))
    recorded = trial.recorded(3, 6)
    life = trial.resumed(3, later=6)
    assert (life.level, life.verified, life.out) == (("exact", ""), "weights", recorded.out), life.noted("failure")


def test_a_batch_of_jagged_tensors_is_restored(nursery, tmp_path):
    trial = trial_of(nursery, tmp_path)
    script = tmp_path / "habits.py"
    batches = "[{'x': torch.nested.as_nested_tensor(list(x.split([1, 2])), layout=torch.jagged)} for x in DATA]"
    source = script.read_text().replace("torch.randn(4, 2, 4)", batches.replace("DATA", "torch.randn(4, 3, 4)"))
    script.write_text(source.replace("model(x)", "model(x['x'].values() * x['x'].offsets().diff()[1])"))
    resumed_exactly(trial, 6)


LOADING = """
import os
import torch

torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
first_epoch, history = 0, {}
if "HAS_CHECKPOINT" in os.environ:
    torch.save({"epoch": 2, "history": {0: {"loss": [0.5]}, 1: {"loss": [0.4]}}}, "own.pt")
    loaded = torch.load("own.pt")
    first_epoch = loaded["epoch"]
    history.update(loaded.pop("history"))
    del loaded

for epoch in range(first_epoch, 5):
    for x in torch.randn(4, 2, 4):
        loss = model(x).pow(2).mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    history[epoch] = {"loss": [loss.item()]}
print(first_epoch, history)
"""


@pytest.mark.parametrize("step", [3, 6])
def test_what_the_setup_had_loaded_is_restored_when_that_checkpoint_is_gone(nursery, tmp_path, step):
    (tmp_path / "loading.py").write_text(LOADING)
    trial = Trial(nursery, tmp_path, str(tmp_path / "loading.py"))
    recorded = trial.recorded(step, env={"HAS_CHECKPOINT": "1"})
    life = trial.resumed(step)
    assert life.codes == [0], (life.noted("failure"), life.err)
    assert (life.level, life.last_words) == (("exact", ""), recorded.last_words)


REQUEUED = """
import glob, os
import fsspec, torch

class Metric:
    def __init__(self, hook, name):
        self.hook, self.name, self.count = hook, name, 0

def log(hook, name):
    metric = metrics.setdefault(f"{hook}.{name}", Metric(hook, name))
    metric.count += 1

torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
metrics, checkpoint = {}, max(glob.glob("saved-*.pt"), default="saved-0.pt")
if os.path.exists(checkpoint):
    with fsspec.open(os.path.abspath(checkpoint)) as file:
        model.load_state_dict(torch.load(file))
else:  # like the sanity check of Lightning
    log("validation_step", "held.out/loss")
checkpoint = os.path.abspath(checkpoint)

for step in range(1, 9):
    model(torch.randn(2, 4)).pow(2).mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 2 == 0:
        log("validation_step", "held.out/loss")
        torch.save(model.state_dict(), f"saved-{step}.pt")
print([vars(metric) for metric in metrics.values()], model.weight.sum().item())
"""


@pytest.mark.parametrize("is_new_job", [False, True])
def test_a_setup_that_loads_its_checkpoint_and_skips_a_sanity_check(nursery, tmp_path, is_new_job):
    (tmp_path / "requeued.py").write_text(REQUEUED)
    trial = Trial(nursery, tmp_path, str(tmp_path / "requeued.py"))
    recorded = trial.recorded(5)
    life = trial.resumed(5, settings={"is_new_job": is_new_job})
    assert (life.level, life.out) == (("exact", ""), recorded.out), life.err


def test_a_string_that_only_the_skipped_check_had_is_reported_as_missing(nursery, tmp_path):
    (tmp_path / "requeued.py").write_text(REQUEUED.replace('f"{hook}.{name}"', "0"))
    trial = Trial(nursery, tmp_path, str(tmp_path / "requeued.py"))
    trial.recorded(5)
    level, reason = trial.resumed(5, settings={"is_new_job": True, "accept": "any"}).level
    assert level == "state" and "metrics[0].hook" in reason
