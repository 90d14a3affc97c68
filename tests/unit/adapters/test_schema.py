"""The stored records survive their encoding, older ones are converted, and none depends on a message's wording."""

import base64
import inspect
import json
import math
import zlib
from dataclasses import fields
from typing import get_args

import msgspec
import pytest
import torch

from lmres.adapters.schema import findings
from lmres.adapters.schema.databases import ConnectionState
from lmres.adapters.schema.findings import Finding, FindingCode, ResumeAction
from lmres.adapters.schema.metadata import SetupMetadata, SnapshotMetadata, StateMetadata
from lmres.adapters.schema.notes import KnownStrategy, LoggedStep, Notes, VerifiedResume
from lmres.adapters.schema.structure import WarmupRange
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.settings import initial_settings
from lmres.adapters.variables.nodes import GraphNode, Kind, path_of
from lmres.autoresume.program import structure
from lmres.migrations import notes as old_notes
from lmres.migrations.findings import upgrade_finding
from lmres.scout.spikes import SpikeDetector
from tests.support.messages import mentions

UNSOUGHT = "the position in the training loop cannot be restored"
GLOBAL_RNG = "was read again and uses the global random generators, so its data may differ; give it its own generator"


def stored(**values) -> dict:
    return json.loads(SnapshotMetadata(set_up=SetupMetadata(), used={}, **values).encode())


def from_format_15(**values) -> SnapshotMetadata:
    metadata = stored() | values
    old_notes.upgrade_notes(metadata, 15)
    return SnapshotMetadata.decode(metadata)


def test_odd_values_survive():
    name = b"logs-\xff".decode(errors="surrogateescape")
    notes = Notes(
        adapter_values={name: [math.inf, 1 << 70]},
        first_batch_hash=(1 << 64) - 1,
        created_dirs=[name],
        tensorboard_steps={name: LoggedStep(3, None)},
        verified=VerifiedResume(("reread", "write_back"), [Finding("opaque_object", (name, "Cursor"))]),
    )
    assert SnapshotMetadata.decode(stored(notes=notes)).notes == notes


def test_a_whole_number_on_the_command_line_stays_whole():
    set_up = {"numbers": {"--seed": (1 << 60) + 1, "--lr": 0.5}}
    assert StateMetadata.decode({"set_up": set_up, "used": {}}).set_up.numbers == set_up["numbers"]


@pytest.mark.parametrize(
    ("damage", "named"),
    [
        ({"notes": {"setup_depth": "7"}}, "$.notes.setup_depth"),
        ({"notes": {"run_start": [1]}}, "$.notes.run_start"),
        ({"unsought": {"code": "new"}}, "$.unsought.code"),
        ({"route": 1}, "$.route"),
        ({"set_up": None}, "$.set_up"),
    ],
)
def test_bad_data_is_named(damage, named):
    with pytest.raises(ValueError, match="metadata is invalid") as caught:
        SnapshotMetadata.decode(stored() | damage)
    assert named in str(caught.value)


def test_an_adapter_stores_only_plain_values():
    with pytest.raises(TypeError) as caught:
        stored(notes=Notes(adapter_values={"key": torch.nn.ReLU()}))
    assert mentions(str(caught.value), "ReLU")


def test_the_notes_of_format_15_become_fields_and_an_adapter_keeps_its_own():
    known = {"spike_detector", *(field.name for field in fields(Notes))}
    assert {*old_notes._FIELDS.values(), *old_notes._DICT_FIELDS.values()} <= known
    learned = {
        "a resume runs no round": True,
        "highest step in runs/a": [5, None],
        "tracker in main: wandb.init()": "x1",
        "version of Lightning's log 0": 2,
        "rows of logs/metrics.csv": 9,
        "how the resume was proved": ["reading the data again and writing back", ["db (a Cursor) cannot be seen into"]],
        "folder": "run-3",
    }
    metadata = from_format_15(learned=learned, unsought=f"{UNSOUGHT}: main calls itself recursively")
    assert metadata.unsought == Finding("recursion", ("main",))
    assert metadata.notes == Notes(
        skips_warmup=True,
        tensorboard_steps={"runs/a": LoggedStep(5, None)},
        tracker_runs={"main: wandb.init()": "x1"},
        lightning_versions={"0": 2},
        lightning_rows={"logs/metrics.csv": 9},
        verified=VerifiedResume(("reread", "write_back"), [Finding("opaque_object", ("db", "Cursor"))]),
        adapter_values={"folder": "run-3"},
    )
    engine = StepEngine(resume_step=0, on_step=print, on_problem=print)
    engine.restore_metadata(metadata.notes, [])
    assert engine.learned == {"folder": "run-3"}
    assert from_format_15(learned={}, unsought="").unsought is None


@pytest.mark.parametrize("stored_format", [16, 17])
def test_the_strings_of_older_notes_become_records(stored_format):
    def text_of(value):
        return base64.b64encode(zlib.compress(msgspec.msgpack.encode(value))).decode()

    names = [
        "calm",
        "episode",
        "is_wild",
        "level",
        "far",
        "rate",
        "top_level",
        "top_update",
        "top_rate",
        "quiet",
        "told",
    ]
    values = [[1.0], [9.0], True, 1.5, 0.5, 0.01, 2.5, 3.5, 0.02, 40, [7, 8.0]]
    old = {
        "warmup_ranges": text_of([[3, [[], [], None], b"graph", b"first", [], 5, None]]),
        "transactions": text_of([{"path": "a.db", "in_transaction": True, "tables": {"t": {"inserted": [[1, b"x"]]}}}]),
        "variable_history": '{"step":9,"changes":{"5":[6,7]},"outer":{"number":2,"inputs":{"5":"eA=="}}}',
        "output_sizes": '[4, ["log"], {"log": [10, 11, true, false, [[2, 3]]]}]',
        "spike_detector": dict(reversed(list(zip(names, values, strict=True)))),
    }
    metadata = stored() | {"notes": old}
    old_notes.upgrade_notes(metadata, stored_format)
    notes = SnapshotMetadata.decode(metadata).notes
    (warmup,), (connection,) = (
        notes.warmup_ranges.unpack(list[WarmupRange]),
        notes.transactions.unpack(list[ConnectionState]),
    )
    assert (warmup.step, warmup.graph, warmup.end_step) == (3, b"graph", 5)
    assert connection.tables["t"].inserted == [(1, b"x")]
    history = notes.read_variable_history()
    assert (history.step, history.changes[5].since, history.outer.inputs) == (9, 7, {5: b"x"})
    assert notes.output_sizes.files == {"log": (10, 11, True, False, [[2, 3]])}
    detector = SpikeDetector(**notes.loss_history._asdict())
    assert detector == SpikeDetector(
        baseline_losses=[1.0],
        episode_losses=[9.0],
        has_outlier_update=True,
        level=1.5,
        outlier_distance=0.5,
        learning_rate=0.01,
        highest_level=2.5,
        largest_update=3.5,
        highest_learning_rate=0.02,
        stable_steps=40,
        last_reported=(7, 8.0),
    )


def test_the_notes_that_nothing_reads_are_dropped():
    learned = {
        "variables of the donor": [4, {"main step": 1}],
        "first states of the added generators": {"noise": "ab12"},
        "added states that change before the forward pass": ["cursor"],
    }
    metadata = stored() | {"learned": learned}
    old_notes.upgrade_notes(metadata, 14)
    assert SnapshotMetadata.decode(metadata).notes == Notes()


@pytest.mark.parametrize("digest", [0, 3735928559])
def test_a_strategy_of_format_13_is_kept_without_the_digest_of_its_folder(digest):
    flags = {"is_cautious": True, "writes_objects_early": False, "hides_checkpoints": True, "refused_folder": digest}
    metadata = stored() | {"learned": {"the resume strategy that has worked": [7, flags]}}
    old_notes.upgrade_notes(metadata, 13)
    assert SnapshotMetadata.decode(metadata).notes.known_strategy == KnownStrategy(7, "unsaved_cautious")


@pytest.mark.parametrize(
    ("sentence", "code", "arguments"),
    [
        ("the first round has not run again, so what it does once may be missing", "warmup_skipped", ()),
        ("the data order differs: another thread takes the batches", "read_by_other_thread", ()),
        ("db (a Cursor) cannot be seen into", "opaque_object", ("db", "Cursor")),
        ("q has given only 2 of 5 items again", "queue_empty", ("q", "2", "5")),
        ("the place of rows is estimated", "estimated_position", ("rows",)),
        (f"a data loader {GLOBAL_RNG}", "loader_uses_global_rng", ("",)),
        (f"the iterable dataset Lines {GLOBAL_RNG}", "loader_uses_global_rng", ("Lines",)),
        (f"rows {GLOBAL_RNG}", "source_uses_global_rng", ("rows",)),
        (f"{UNSOUGHT}: the training steps run inside map(), in the main module", "in_driver", ("map", "<module>")),
        ("'ema' was stored as the program left it", "stored_at_exit", ("ema",)),
        ("the state is restored only in part: KeyError: a: b", "partial_restore", ("KeyError", "a: b")),
        ("the reason of an adapter", "quoted", ("the reason of an adapter",)),
    ],
)
def test_a_stored_sentence_gets_its_code(sentence, code, arguments):
    assert msgspec.convert(upgrade_finding(sentence), Finding) == Finding(code, arguments)


def test_each_code_has_a_sentence_with_its_arguments():
    assert set(findings.ACTION_MESSAGES) == set(get_args(ResumeAction))
    for code in get_args(FindingCode):
        names = tuple(name.upper() for name in inspect.signature(findings.MESSAGES[code]).parameters)
        assert all(name in str(Finding(code, names)) for name in names)


def test_the_signatures_of_a_structure_keep_their_spelling():
    """Snapshots store them, and a resume compares them. A change needs a migration."""
    model = torch.nn.Sequential(torch.nn.ReLU(), torch.nn.ReLU())
    model.register_forward_pre_hook(stored)
    optimizer = torch.optim.SGD([torch.zeros(1)])
    engine = StepEngine(resume_step=0, on_step=print, on_problem=print)
    engine.objects.roots.reset([model], [0])
    engine.objects.optimizers.reset([optimizer], [0])
    assert [change.result for change in structure.StructureTracker(engine).describe_all()] == [
        ("the model", "a Sequential (forward pre-hook stored, 2 x child ReLU)"),
        ("the module '0'", "a ReLU"),
        ("the module '1'", "a ReLU"),
        ("the optimizer", "a SGD (1 groups)"),
    ]
    assert (structure.LATE_OBJECT, structure.CUDA_GRAPH) == ("an object of the loop", "a CUDA graph")


def test_the_names_of_settings_and_variables_keep_their_spelling():
    """Messages show them, but snapshots store them too, and a resume compares them. A change needs a migration."""
    optimizer = torch.optim.SGD([torch.zeros(1)])
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3)
    objects = StepEngine(resume_step=0, on_step=print, on_problem=print).objects
    for registry, instance, settings in (
        (objects.optimizers, optimizer, {"lr": 0.1}),
        (objects.schedulers, scheduler, {"gamma": 0.5}),
    ):
        registry.reset([instance], [0])
        ((number, _, _),) = registry.entries()
        registry.initial_settings[number] = settings
    assert initial_settings(objects) == {"lr of optimizer 0": 0.1, "gamma of scheduler 0": 0.5}

    scope = GraphNode(Kind.SCOPE, "")
    holder = GraphNode(Kind.OBJECT, "builtins:dict")
    variable = path_of(path_of("", scope, "__main__:train"), scope, "state")
    assert path_of(variable, holder, "cursor") == "train.state.cursor"
    assert path_of(variable, holder, ("rows",)) == "train.state['rows']"
    assert path_of(variable, holder, 2) == "train.state[2]"
    assert path_of("train ", scope, 0) == "train.<loop>"
