"""Images of older releases are read as the present format. The files are in ``tests/stored``."""

import functools
import json
import re
import subprocess
import sys
import tarfile
from types import SimpleNamespace

import msgspec
import pytest
import torch

from lmres.adapters.capture import rng
from lmres.adapters.capture.layout import read
from lmres.adapters.capture.tensors import as_bytes
from lmres.adapters.frameworks.builtin import FRAMEWORKS
from lmres.adapters.schema.header import FORMAT
from lmres.adapters.variables.scopes import Scope, scope_of
from lmres.autoresume.resume.restoring.writers import choose_writer
from lmres.autoresume.snapshots.captured import SnapshotReader
from lmres.errors import CaptureError
from lmres.migrations import snapshots
from lmres.migrations.legacy import conversion, frameworks
from lmres.migrations.legacy.loops import for_loops, has_values
from lmres.migrations.legacy.notes import LegacyMetadata
from lmres.migrations.legacy.paths import restore_plain, write_paths
from lmres.migrations.legacy.writer import LegacyWriter
from tests.stored import kit
from tests.stored.make import HERE, STEP
from tests.support.repository import ROOT

OLD = kit.WITHOUT_LOOPS


def captured(name, folder):
    own, shared = kit.parts(kit.newest(kit.unpack(name, folder / name) / "durable"))
    return SnapshotReader(SimpleNamespace(own=own, shared=shared, step=STEP, await_remainder=None))


def loaders(state):
    return msgspec.msgpack.decode(state.read_blob(conversion.GENERATORS))[1].values()


def write(variables, values):
    setters = {f"m.{path}": functools.partial(restore_plain, then) for path, then in values.items()}
    return write_paths({"m": Scope(None, variables)}, setters, set())


@pytest.mark.parametrize("name", kit.NAMES)
def test_the_files_have_no_path_and_no_host(name, tmp_path):
    with tarfile.open(HERE / f"{name}.tar.xz") as archive:
        for entry in archive:
            assert (entry.uname, entry.gname) == ("", "")
            assert not re.findall(rb"(?<![\w/])(?:/[\w.-]{2,}){2,}", archive.extractfile(entry).read()), entry.name
    assert (HERE / f"{name}.tar.xz").stat().st_size < 100_000
    life = captured(name, tmp_path).metadata.set_up.life
    assert life["host"] == life["MASTER_ADDR"] == "host"


@pytest.mark.parametrize("name", OLD)
def test_the_same_step_of_the_same_program_is_read_alike(name, tmp_path):
    old, new, present = (captured(each, tmp_path) for each in (name, "format-4", kit.PRESENT))
    assert old.loaded.meta["format"] == FORMAT and choose_writer(old) is LegacyWriter
    assert old.loaded.meta.keys() == present.loaded.meta.keys()
    assert json.loads(old.read_blob(conversion.BASELINE_VALUES)) == json.loads(
        new.read_blob(conversion.BASELINE_VALUES)
    )
    for key in ("changed", "python_generators", "tensors"):
        assert getattr(LegacyMetadata.from_snapshot(old), key) == getattr(LegacyMetadata.from_snapshot(new), key), key
    generators = [each.loaded.tensors[each.loaded.meta["rng"]["cpu"]] for each in (old, new)]
    assert torch.equal(*generators)
    assert rng.unpack(as_bytes(generators[0]))[2] is not None
    assert rng.unpack(old.initial_rng)
    (then,), (now,) = loaders(old), loaders(new)
    assert then[:2] == now[:2]


@pytest.mark.parametrize("name", kit.NAMES)
def test_an_upgraded_snapshot_has_every_field(name, tmp_path):
    old, present = captured(name, tmp_path / "old"), captured(kit.PRESENT, tmp_path / "present")
    assert present.loaded.meta.keys() == old.loaded.meta.keys()
    assert present.loaded.meta["state_dicts"][0].keys() == old.loaded.meta["state_dicts"][0].keys()
    assert present.raw_metadata.keys() <= old.raw_metadata.keys()
    assert present.raw_metadata["set_up"].keys() <= old.raw_metadata["set_up"].keys()
    assert len(present.raw_metadata["route"]) == len(old.raw_metadata["route"])
    assert (
        (old.list_orders is None)
        == (old.next_batch_hash == 0)
        == (name in kit.WITHOUT_LOOPS or int(name.removeprefix("format-")) < 15)
    )


CHOOSE_WRITERS = """
import sys
from pathlib import Path
from types import SimpleNamespace

import lmres.adapters.bootstrap.assemble, lmres.autoresume.attachment, lmres.autoresume.replica.engine
from lmres.autoresume.resume.restoring.writers import choose_writer
from lmres.autoresume.snapshots.captured import SnapshotReader
from tests.stored import kit

for name in sys.argv[2:]:
    own, shared = kit.parts(kit.newest(kit.unpack(name, Path(sys.argv[1], name)) / "durable"))
    choose_writer(SnapshotReader(SimpleNamespace(own=own, shared=shared, step=0)))
    print(any(module.startswith("lmres.migrations.legacy") for module in sys.modules))
"""


def test_the_reader_of_formats_1_to_4_is_loaded_only_for_them(tmp_path):
    command = [sys.executable, "-c", CHOOSE_WRITERS, tmp_path, kit.PRESENT, "format-5", "format-4"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120, check=False)
    assert done.stdout.split() == ["False", "False", "True"], done.stderr


def test_pickled_notes_are_dropped(tmp_path):
    loaded = captured("format-4", tmp_path).loaded
    kept = {"time at which the loop first began": 1.0, "version of Lightning's log 1": 0}
    pickled = ("position of the framework's loop", "position of TorchTitan's trainer", "notes for hops, version 1")
    notes = json.loads(loaded.meta["extra"]) | {"learned": kept | dict.fromkeys(pickled, "80")}
    meta = loaded.meta | {"format": 4, "extra": json.dumps(notes)}
    snapshots.upgrade(meta, dict(loaded.tensors))
    assert json.loads(meta["extra"])["notes"] == {"loop_start_s": 1.0, "lightning_versions": {"1": 0}}


def test_values_are_written_by_their_paths():
    def count():
        at = 0
        yield
        yield at

    counter = count()
    next(counter)
    variables = {"meter": SimpleNamespace(sums={"a.b[0]": 0}), "pair": (0, 0), "history": [], "counter": counter}
    values = {"meter.sums['a.b[0]']": 1, "meter.sums[(1, 2)]": 2, "pair[1]": 3, "best": 0.5, "counter<count>.at": 7}
    assert not write(variables, values | {"history.len": 1, "history[0]['loss']": 4})
    assert variables["meter"].sums == {"a.b[0]": 1, (1, 2): 2}
    assert (variables["pair"], variables["best"], variables["history"]) == ((0, 3), 0.5, [{"loss": 4}])
    assert next(counter) == 7


@pytest.mark.parametrize(
    "values",
    [{"items.len": 300, "items[299]": 1}, {"items.len": 1}, {"items.len": 1, "items[0].x": 1}, {"text": [900, "hash"]}],
    ids=["a long list", "an unknown item", "an object", "a long text"],
)
def test_what_was_not_stored_whole_stays(values):
    variables = {"items": [], "text": ""}
    assert write(variables, values) == {f"m.{path}" for path in values}
    assert variables == {"items": [], "text": ""}


def test_a_path_reaches_no_module_and_no_property():
    class Guarded:
        size = property(lambda self: pytest.fail("it ran"))

    values = {"json.planted": 1, "guarded.__class__.planted": 1}
    assert len(write({"json": json, "guarded": Guarded()}, values | {"guarded.size.x": 1})) == 3
    assert not hasattr(json, "planted") and not hasattr(Guarded, "planted")


def test_running_loops_are_moved():
    def move(frame):
        outer, inner = for_loops("", scope_of(frame))
        assert outer.advance_until(functools.partial(has_values, {"epoch": 9}), 100) is None
        assert outer.advance_until(functools.partial(has_values, {"epoch": 3}), 100) == {"epoch": 3}
        assert inner.advance_counters({"at": 2}, 2)

    seen = []
    for epoch in range(5):
        for at, step in enumerate(range(10, 14)):
            if not seen:
                move(sys._getframe())
            seen.append((epoch, at, step))
    assert seen[:3] == [(0, 0, 10), (0, 3, 13), (4, 0, 10)]


def test_a_part_of_a_root_has_no_number():
    def root(*items):
        return {"parameters": [[item, item] for item in items], "buffers": []}

    assert [number for number, _ in conversion._infer_root_usage([root("a", "b"), root("b"), root("c")])] == [1, 0, 2]


def test_a_later_format_is_refused(tmp_path):
    own, shared = kit.parts(kit.newest(kit.unpack(kit.PRESENT, tmp_path) / "durable"))
    now, later = (json.dumps(f'"format":{number}')[1:-1].encode() for number in (FORMAT, FORMAT + 1))
    with pytest.raises(CaptureError, match=f"format {FORMAT + 1}.* 1 to {FORMAT}.*newer"):
        read(memoryview(bytes(own).replace(now, later)), shared)


def test_each_framework_gets_its_counters_from_the_step():
    class Engine(SimpleNamespace):
        zero_optimization_stage = None

    class OptimizerParamScheduler:
        num_steps = 0

    engine = Engine(global_steps=0, micro_steps=0, global_samples=0, lr_scheduler=None, fp16_enabled=lambda: False)
    engine.gradient_accumulation_steps = lambda: 2
    engine.train_batch_size = lambda: 8
    scheduler = OptimizerParamScheduler()
    titan = SimpleNamespace(step=1)
    state = SimpleNamespace(logging_steps=5)
    trainer = SimpleNamespace(state=state, args=SimpleNamespace(gradient_accumulation_steps=2))
    running = [
        ("main", {"engine": engine, "scheduler": scheduler}),
        ("train_step", {"self": titan}),
        ("_inner_training_loop", {"self": trainer, "update_step": 0, "batch_samples": [0, 1], "steps_in_epoch": 10}),
    ]
    counters = {type(each).__name__: frameworks.move_to(each, 7, running) for each in FRAMEWORKS}
    for each in FRAMEWORKS:
        frameworks.after_move(each, running)

    assert (engine.global_steps, engine.micro_steps, engine.global_samples) == (7, 14, 56)
    assert scheduler.num_steps == 7
    assert (titan.step, counters["TorchTitan"].steps) == (8, 7)
    assert (state.global_step, counters["Transformers"].epoch, counters["Transformers"].batches) == (7, 1, 4)
    assert counters["Lightning"] == counters["Ddp"] == frameworks.Counters()
