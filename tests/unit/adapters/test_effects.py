"""Suppress output during fast-forward. Each test uses its own process, because the standard streams are redirected
too."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.e2e.forked import run_python

HEAD = """
import builtins, gc, io, json, logging, os, pathlib, pickle, shutil, sys, tempfile, threading, time
import numpy as np, torch
from types import SimpleNamespace
from lmres.adapters.resume.writes.suppress import Suppressor
engine = SimpleNamespace(hooks=SimpleNamespace(began=[], ended=[]))
effects = Suppressor(engine)
sys.excepthook = lambda *error: (effects.let_go(), sys.__excepthook__(*error))
def patched():
    return builtins.open, io.open, os.replace, os.mkdir, shutil.rmtree, time.sleep, torch.save, tempfile.mkdtemp
originals = patched()
"""
CLOSE_AT_END = "gc.unfreeze()\n"
"""Forked processes do not collect what they share, but only a collection closes all files at the end."""


def run(folder: Path, code: str) -> subprocess.CompletedProcess[str]:
    file = folder / "program.py"
    file.write_text(HEAD + code)
    done = run_python([str(file)], folder=folder)
    file.unlink()
    return done


def test_nothing_is_written(tmp_path: Path) -> None:
    (tmp_path / "there").write_text("first life")
    code = """
effects.hold_back()
print("printed"); sys.stderr.write("said"); os.write(1, b"raw"); os.system("echo from a shell")
open("there", "w").write("second life"); pathlib.Path("new").write_text("x"); open("new", "xb").write(b"")
torch.save({}, "a.pt"); np.save("a.npy", np.zeros(1)); pickle.dump({}, open("a.pkl", "wb"))
os.makedirs("deep/er"); os.mkdir("there"); pathlib.Path("deep").mkdir()
os.replace("there", "elsewhere"); os.rename("there", "elsewhere"); pathlib.Path("there").unlink(); os.remove("there")
assert shutil.copy("there", "copied") == "copied"; shutil.move("there", "moved")
shutil.rmtree("."); os.symlink("a", "b")
began = time.time(); time.sleep(30); assert time.time() - began < 10
assert open("there").read() == "first life"
effects.let_go()
assert originals == patched()
print("after"); sys.stderr.write("after")
"""
    done = run(tmp_path, code)
    assert (done.stdout, done.stderr, done.returncode) == ("after\n", "after", 0)
    assert {f.name: f.read_text() for f in tmp_path.iterdir()} == {"there": "first life"}


def test_images_that_a_library_writes_in_c_stay_as_they_are(tmp_path: Path) -> None:
    code = """
cv2 = sys.modules["cv2"] = SimpleNamespace(imwrite=lambda name, image: os.close(os.open(name, os.O_CREAT)) is None)
assert cv2.imwrite("sample-1.png", None)
effects.hold_back()
assert cv2.imwrite("sample-2.png", None), "a program may check that it has succeeded"
effects.let_go()
assert cv2.imwrite("sample-3.png", None)
"""
    done = run(tmp_path, code)
    assert done.returncode == 0, done.stderr
    assert sorted(file.name for file in tmp_path.iterdir()) == ["sample-1.png", "sample-3.png"]


def test_a_program_may_wait_for_a_checkpoint_that_is_not_saved(tmp_path: Path) -> None:
    code = """
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType, async_save, save
effects.hold_back()
dcp.async_save({"step": 1}, checkpoint_id="1").result()
async_save({"step": 2}, checkpoint_id="2", async_checkpointer_type=AsyncCheckpointerType.PROCESS).result()
save({"step": 3}, checkpoint_id="3")
effects.let_go()
"""
    done = run(tmp_path, code)
    assert done.returncode == 0, done.stderr
    assert list(tmp_path.iterdir()) == []


def test_paths_may_be_given_by_name(tmp_path: Path) -> None:
    code = """
effects.hold_back()
os.mkdir(path="new"); assert os.listdir("new") == []
assert shutil.copy(src="program.py", dst="copied") == "copied" and os.path.exists("copied")
folder = tempfile.mkdtemp()
os.mkdir(path=folder + "/real"); os.symlink(src="real", dst=folder + "/link")
os.replace(src=folder + "/link", dst=folder + "/moved")
assert sorted(os.listdir(folder)) == ["moved", "real"]
shutil.rmtree(path=folder); assert not os.path.exists(folder)
effects.let_go()
"""
    done = run(tmp_path, code)
    assert done.returncode == 0, done.stderr
    assert list(tmp_path.iterdir()) == []


def test_safetensors_under_another_name(tmp_path: Path) -> None:
    """Libraries import the function early, under their own name."""
    code = """
from safetensors.torch import save_file as safe_save_file
safe_save_file({"a": torch.ones(2)}, "model.safetensors"); first = open("model.safetensors", "rb").read()
effects.hold_back()
safe_save_file({"a": torch.zeros(2)}, "model.safetensors")
effects.let_go()
assert open("model.safetensors", "rb").read() == first
safe_save_file({"a": torch.zeros(2)}, "model.safetensors")
assert open("model.safetensors", "rb").read() != first
"""
    done = run(tmp_path, code)
    assert done.returncode == 0, done.stderr


def test_a_folder_that_was_not_really_created_appears_empty(tmp_path: Path) -> None:
    """Before the restart the program had removed the folder, because it keeps only the newest checkpoints."""
    code = """
effects.hold_back()
os.makedirs("step-1/model")
assert os.listdir("step-1/model") == []
assert list(os.walk("step-1")) == [("step-1", ["model"], []), ("step-1/model", [], [])]
with os.scandir(pathlib.Path("step-1/model")) as found: assert list(found) == []
try: os.listdir("step-2")
except FileNotFoundError: pass
else: raise AssertionError
effects.let_go()
"""
    done = run(tmp_path, code)
    assert done.returncode == 0, done.stderr
    assert list(tmp_path.iterdir()) == []


def test_open_files_continue_after_fast_forward(tmp_path: Path) -> None:
    for name in ("written", "added", "updated"):
        (tmp_path / name).write_text("first life and more\n")
    code = """
effects.hold_back()
written, added = open("written", "w"), open("added", "a")
updated, fresh = open("updated", "r+"), open("fresh", "wb", buffering=0)
closed = open("closed", "w"); closed.write("x"); closed.close()
written.write("one\\n"); added.write("one\\n"); fresh.write(b"one"); updated.write("0th")
effects.let_go()
written.write("two\\n"); added.write("two\\n"); fresh.write(b"two"); updated.write("2nd")
assert written.name == "written" and updated.seek(0) == 0
"""
    done = run(tmp_path, CLOSE_AT_END + code)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "written").read_text() == "one\ntwo\n"
    assert (tmp_path / "added").read_text() == "first life and more\ntwo\n"
    assert (tmp_path / "fresh").read_bytes() == b"onetwo"
    assert (tmp_path / "updated").read_text() == "fir2ndlife and more\n"
    assert not (tmp_path / "closed").exists()


def test_files_opened_for_appending_before_fast_forward(tmp_path: Path) -> None:
    code = """
lines, handler = open("lines", "a", buffering=1), logging.FileHandler("log")
logger = logging.getLogger("x"); logger.addHandler(handler); logger.setLevel(logging.INFO)
lines.write("before\\n"); logger.info("before")
effects.hold_back()
lines.write("meanwhile\\n"); logger.info("meanwhile")
effects.let_go()
lines.write("after\\n"); logger.info("after")
"""
    done = run(tmp_path, code)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "lines").read_text() == "before\nafter\n"
    assert (tmp_path / "log").read_text() == "before\nafter\n"


def test_a_file_written_from_its_start_is_complete(tmp_path: Path) -> None:
    code = """
table = open("table", "w"); table.write("a\\n")
effects.hold_back(); table.write("b\\n"); table.flush(); effects.let_go()
table.write("c\\n")
"""
    done = run(tmp_path, CLOSE_AT_END + code)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "table").read_text() == "a\nb\nc\n"


def test_temporary_files_are_real_and_are_removed(tmp_path: Path) -> None:
    code = """
effects.hold_back()
with tempfile.TemporaryDirectory(dir=".") as scratch:
    inside = pathlib.Path(scratch) / "sub"; inside.mkdir(); (inside / "a").write_text("x")
    os.rename(inside / "a", inside / "b"); assert (inside / "b").read_text() == "x"
assert not os.path.exists(scratch)
with tempfile.NamedTemporaryFile("w", dir=".", delete=False) as draft:
    draft.write("x")
assert os.path.exists(draft.name)
os.replace(draft.name, "settled")
effects.let_go()
"""
    done = run(tmp_path, code)
    assert done.returncode == 0, done.stderr
    assert list(tmp_path.iterdir()) == []


def test_other_threads_still_sleep(tmp_path: Path) -> None:
    code = """
effects.hold_back()
waited = []
def wait():
    began = time.monotonic(); time.sleep(0.2); waited.append(time.monotonic() - began)
thread = threading.Thread(target=wait); thread.start(); thread.join()
effects.let_go()
print(waited[0] > 0.15)
"""
    assert run(tmp_path, code).stdout == "True\n"


def test_messages_go_to_the_real_standard_error(tmp_path: Path) -> None:
    done = run(tmp_path, 'effects.hold_back(); effects.say("at step 3"); print("x"); effects.let_go()')
    assert (done.stdout, done.stderr) == ("", "at step 3\n")


@pytest.mark.parametrize("times", [1, 2])
def test_output_can_be_restored_twice(tmp_path: Path, times: int) -> None:
    done = run(tmp_path, f'effects.hold_back(); [effects.let_go() for _ in range({times})]; print("back")')
    assert (done.stdout, done.stderr) == ("back\n", "")


def test_caches_are_written_as_usual(tmp_path: Path) -> None:
    """Caches are recognised by their folder or by the compiler that writes them. The program's own files are not
    caches."""
    (tmp_path / "home").mkdir()
    code = """
os.environ["HOME"] = os.path.abspath("home"); os.environ["SOME_CACHE_DIR"] = os.path.abspath("named")
os.environ["XDG_CACHE_HOME"] = os.path.abspath("..")  # a folder that holds the program's own is none
from torch._inductor.codecache import write_atomic
effects.hold_back()
write_atomic("kernels/a.py", "kernel", make_dirs=True)
assert open("kernels/a.py").read() == "kernel"
for folder in ("home/.cache/library/deep", "named", "output"):
    os.makedirs(folder, exist_ok=True)
    with open(f"{folder}/new", "w") as file:
        file.write("x")
    os.replace(f"{folder}/new", f"{folder}/kept")
effects.let_go()
"""
    done = run(tmp_path, code)
    assert done.returncode == 0, done.stderr
    files = {str(file.relative_to(tmp_path)) for file in tmp_path.rglob("*") if file.is_file()}
    assert files == {"kernels/a.py", "home/.cache/library/deep/kept", "named/kept"}


IN_C = """
import ctypes
def write_in_c(path):
    number = ctypes.CDLL(None).creat(path.encode(), 0o644)
    assert number >= 0, path
    os.close(number)
def rank(work):
    if (pid := os.fork()) == 0:
        other = Suppressor(engine); other.hold_back(); work(other); os._exit(0)
    return pid
"""


def test_a_writer_in_c_finds_the_folder_of_a_pruned_checkpoint(tmp_path: Path) -> None:
    (tmp_path / "out" / "step-3").mkdir(parents=True)
    code = """
effects.hold_back()
os.makedirs("out/tmp/deep"); write_in_c("out/tmp/deep/tokenizer.json")
os.rename("out/tmp", "out/step-1"); write_in_c("out/step-1/deep/model.h5")
os.mkdir("out/step-2"); assert os.access("out/step-2", os.W_OK); write_in_c("out/step-2/model.h5")
os.makedirs("out/step-3", exist_ok=True)
assert os.listdir("out/step-2") == ["model.h5"]
assert sorted(os.listdir("out"), key=lambda name: os.path.getmtime("out/" + name)) == ["step-1", "step-2", "step-3"]
shutil.rmtree("out/step-1"); assert not os.access("out/step-1", os.F_OK)
os.mkdir("logs"); write_in_c("logs/stale"); log = open("logs/open", "w")
effects.let_go()
"""
    done = run(tmp_path, IN_C + code)
    assert done.returncode == 0, done.stderr
    assert {str(each.relative_to(tmp_path)) for each in tmp_path.rglob("*")} == {
        "out",
        "out/step-3",
        "logs",
        "logs/open",
    }


def test_the_last_rank_removes_a_shared_folder(tmp_path: Path) -> None:
    code = """
made, found = os.pipe(), os.pipe()
def first(other):
    os.mkdir("step-1"); os.write(made[1], b"."); os.read(found[0], 1); other.let_go()
pid = rank(first); os.close(made[1]); os.read(made[0], 1)
effects.hold_back()
assert os.path.isdir("step-1")
os.write(found[1], b"."); assert os.waitpid(pid, 0)[1] == 0
write_in_c("step-1/model.h5")
effects.let_go()
"""
    done = run(tmp_path, IN_C + code)
    assert done.returncode == 0, done.stderr
    assert list(tmp_path.iterdir()) == []


def test_the_next_worker_removes_the_folders_of_a_killed_one(tmp_path: Path) -> None:
    code = """
def killed(other):
    os.makedirs("out/step-1"); write_in_c("out/step-1/model.h5"); os.kill(os.getpid(), 9)
os.waitpid(rank(killed), 0)
assert os.path.exists("out/step-1/model.h5")
os.environ["LMRES_GENERATION"] = "3"
assert os.waitpid(rank(lambda other: None), 0)[1] == 0
"""
    done = run(tmp_path, IN_C + code)
    assert done.returncode == 0, done.stderr
    assert list(tmp_path.iterdir()) == []
