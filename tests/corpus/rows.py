"""The table of the corpus. ``Row`` explains the columns."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from tests.corpus.row import WITH_HOST_BACKEND, Row
from tests.e2e.kit.frameworks import IMPORTED


def each(group: str, program: str, variants: str = "", **columns: Any) -> list[Row]:
    """Return a row for each variant of the arguments. Commas separate them."""
    return [Row(group=group, command=f"{program} {words.strip()}".strip(), **columns) for words in variants.split(",")]


def small(program: str, variants: str = "", **columns: Any) -> list[Row]:
    return each("small", program, variants, **columns)


def hops(program: str, variants: str = "", *, steps: range = range(1, 13), **columns: Any) -> list[Row]:
    """Return the rows of an endless loop: at these steps, and at an age after the changes that some of them make."""
    young = {"steps": steps, "env": {"STEPS": str(steps.stop + 8)}}
    old = {"steps": (300, 600, 1100), "first": (1100,), "interval": 100, "env": {"STEPS": "1230"}}
    expected = columns.pop("old", "exact")
    old |= columns | {"expected": expected}
    name = f"hops/{program}"
    return [*each("small", name, variants, **young, **columns), *each("old", name, variants, **old)]


def streams(variants: str, group: str = "small", **columns: Any) -> list[Row]:
    """These make 150 steps. The short passes of some end after 11 to 60 of them."""
    return each(group, "streams.py", variants, steps=(*range(1, 73), *range(118, 141)), first=(140, 30), **columns)


def framework(program: str, variants: str = "", **columns: Any) -> list[Row]:
    """Their last line lists their files, so most of them need the earlier ones."""
    usual = {"ranks": 2, "needs_files": True, "steps": range(1, 17), "imports": IMPORTED.get(program, ())}
    return each("frameworks", program, variants, python="frameworks", **usual | columns)


def own(group: str, program: str, variants: str = "", *, edge: int = 30, save: int = 0, **columns: Any) -> list[Row]:
    """Return the rows of a program of this folder. ``edge``: the last step of an epoch that is not the last one.
    ``save``: a step after which the program saves."""
    kills = [(edge + 1, edge + 3), (edge,), *[(save,)] * (save not in (0, edge))]
    usual = {"way": "killed", "steps": range(1, edge + 6), "first": (28, edge), "kills": kills}
    return each(group, program, variants, **usual | columns)


OTHER_SETUP = {"expected": "falls_back", "reason": "the next process is set up differently"}
BY_RESTARTS = {"expected": "equivalent", "reason": "the program computes a setting from its number of restarts"}
INTERLEAVINGS = ", ".join(
    f"{kind} {where}"
    for kind in ("turns", "many", "recipe", "mapped", "slices", "chain", "expressions", "closures", "tee", "popped")
    for where in ("0", "1", "bare")
)
REREADS = {"KIT_KEEPS_HASHES": "1"}
"""A stream that the first attempt cannot rebuild is reread by the second."""
PLAIN_HOPS = """nano cycle trainer shards odd_arrays odd_clock odd_count odd_environment odd_file odd_library
    odd_pending odd_rows odd_setting"""

# fmt: off
SMALL = [
    *(row for ranks in (1, 2, 3, 4) for row in small("epochs.py", ranks=ranks, steps=range(1, 18))),
    *small("epochs.py", "--workers 1 --epochs 2, --workers 2", ranks=2, steps=range(1, 10)),
    *small("cycle.py", ranks=2),
    *small("averages.py", ranks=2),
    *small("env_step.py", "--env, --session, --print", ranks=2, env={"KIT_SESSION": "1"}),
    *small("own_checkpoint.py", ".", ranks=1),
    *small("replicated.py", "gan, lbfgs, by_hand", ranks=2),
    *small("sharded.py", "fsdp2", ranks=2),
    *small("sharded.py", "hsdp", ranks=4),
    *small("compiled.py", "around, inside"),
    *small("faulty.py", "--steps 16, --steps 24 --own own.pt"),
    *small("stumbles.py", ranks=2),
    *small("spikes.py", "16", ranks=2),
    *small("other_way.py", **BY_RESTARTS),
    *small("zero_grad.py", "before, after, end, zeros, never"),
    *small("no_sync.py", ranks=2),
    *small("no_sync.py", ranks=3),
    *small("loaders.py", """plain, skip, zip, prefetch, ahead, persistent, iterable, iterable_workers, buckets, batches,
        replacement, weighted, generator, generator_workers, collate, numpy, numpy_workers, curriculum,
        random_split"""),
    *small("evaluates.py", needs_files=True),
    *small("evaluates_often.py", "0, 1", steps=range(1, 41)),
    *small("evaluates_only.py", expected="unprotected"),
    *small("catches.py"),
    *small("beside.py"),
    *small("drops.py"),
    *small("metrics.py"),
    *small("gan.py"),
    *small("schedules.py", "onecycle, lambda, object, sequential, chained, cyclic, restarts, swa, by_hand"),
    *small("models.py", """tied, counting, layerdrop, output, averaged, teacher, hook, unfreeze, freeze, contrastive,
        penalty, queue, metric"""),
    *small("writes.py", needs_files=True),
    *small("project/train.py"),
    *small("holds.py"),
    *small("groups.py", "turns, late, unused, static", ranks=3),
    *small("groups.py", "hook", ranks=2),
    *small("gradients.py", "norms, inputs, averaged, noise, fused", ranks=2),
    *small("steps.py", "class, subclass, instance, method, hooks, scaled"),
    *small("hooks.py"),
    *small("no_optimizer.py", "own, grad"),
    *small("across.py", "once, twice"),
    *small("across.py", "never", expected="unprotected"),
    *small("snapshot.py"),
    *small("checkpoints.py", "epochs 0, epochs 1, steps 0, steps 1, ahead 0, place 0", varies=["*/last.pt"]),
    *small("first_rank.py", ranks=2),
    *small("keeps.py", "averages, cached, deep, features, inference, rows, table"),
    *small("keeps.py", "made", **OTHER_SETUP),
    *small("redirected.py", ranks=2),
    *small("folds.py"),
    *small("shadows.py"),
    *small("unusual.py", """wrapper, frozen, closure, rollback, skips_bad, replaced, evolution, by_clock, direct, lazy,
        lbfgs, lbfgs_reads, scripted, traced, phases"""),
    *small("unusual.py", "unseeded", is_seeded=False, expected="bitwise"),
    *small("counts_work.py", env={"LEDGER": "/dev/null"}),
    *small("changes.py", """, --schedule cosine, --schedule onecycle, --schedule table, --compiled, --saves full,
        --saves half, --saves weights"""),
    *small("pretrained.py"),
    *small("leftover_iterator.py", steps=range(1, 9)),
    *small("stops.py", "one_read_more, one_read_less, counter, entropy, memory, draws, batch"),
    *small("stops.py", "text, tensor", steps=range(3, 13)),  # they store their number of restarts in step 3
    *small("stops.py", "optimizer", **OTHER_SETUP),
    *small("stops.py", "loss_scale", steps=range(5, 11)),  # it differs in step 5
    *small("stops.py", "rank", ranks=2),
    *small("stops.py", "later", steps=(8,)),
    *small("stops.py", "bad_batch", steps=(8,), settings={"on_nonfinite": "report"}, **OTHER_SETUP),
    *small("stops.py", "shape, shorter, hidden_now, hidden_later", steps=(8,), expected="refused"),
    *small("talks.py", ", --large, --pipeline", ranks=2, again={"LMRES_GENERATION": "1"}),  # else it leaves out sends
    *small("padded.py", "ddp, ddp --evaluate, ddp --fails, fsdp2, fsdp2 --fails, tensor", ranks=2),
    *small("new_place.py", ", late", env={"OUT": "out", "DATA": "data"}, needs_files=True, varies=["*/log.txt"]),
    *small("new_names.py", env={"STAMP": "120000"}, again={"STAMP": "120500"}, needs_files=True, varies=["*-120*"],
        expected="bitwise"),
    *small("hidden_position.py", "step-{}/state, step-{}/model/state, state-{}", env={"BEGIN": "0"}),
    *small("persistent.py", "generated, listed, table", first=(5,)),
    *small("drawing_stream.py", "0 0.1, 20 0, 20 0.1", steps=range(1, 41)),
    *small("unrestorable.py", "extra_state, thread, archive, map", expected="falls_back"),
    *small("unrestorable.py", "stream, generator", expected="falls_back", again={"KIT_KEEPS_HASHES": "1"}),
    *small("forkserver_loader.py", "map, stream persistent", steps=(100, 180), first=(180,)),
    *streams("""map 2 999, map 1 16, map 2 30 persistent, stream 0 999, stream 0 11, stream 0 60,
        stream 2 35, stream 2 30 persistent, stream 0 999 named, padded 1 999, sticky 0 130,
        buffered 0 999, buffered 0 50, aging 1 999, stateless 0 100"""),
    *hops("epochs.py", steps=range(96, 108)),
    *hops("workers.py", ", --persistent"),
    *hops("stream.py", ", --workers"),
    *hops("odd_rank.py", ranks=2),
    *hops("odd_edited.py", old="bitwise"),
    *hops("odd_once.py", true_alarms=["suggests a change in the data"]),
    *hops("odd_hole.py"),
    *hops("odd_shown.py"),
    *hops("odd_thread.py"),
    *(row for name in PLAIN_HOPS.split() for row in hops(f"{name}.py")),
]

FAILING = [
    *own("failing", "dated_folder.py", save=11, needs_files=True, varies=["out/*"]),
    *own("failing", "half_checkpoint.py", save=20),
    *own("failing", "kept_param_groups.py", save=20),
    *own("failing", "numbered_folder.py"),
    *own("failing", "padded_batches.py", ranks=2),
    *own("failing", "copied_by_subprocess.py", save=24),
    *own("failing", "framework_ema.py", edge=24),
    *own("failing", "front_end.py", edge=24),
    *own("failing", "identity_stage.py", ranks=2),
    *own("failing", "mapped_predictions.py", edge=24, needs_files=True),
    *own("failing", "runner_with_hooks.py", edge=24),
    *own("failing", "shared_counter.py", edge=24),
    *own("failing", "sqlite_metrics.py", save=24),
    *own("failing", "uuid_log.py", needs_files=True, varies=["logs/*"]),
    *own("failing", "fsdp1_evaluates_first.py", ranks=2, edge=21),
    *own("failing", "copies_of_checkpoints.py", needs_files=True, varies=["output/*"]),
    *own("failing", "partial_accumulation.py", ranks=2, edge=24),
    *own("failing", "refuses_old_output.py", ", setup", needs_files=True, refuses_leftovers=True),
    *own("failing", "only_iterator.py", ", shuffled wrapped, stream, renewed"),
    *own("failing", "only_iterator.py", "stateful shuffled, stateful local, stateful stream", python="frameworks",
        imports=("torchdata.stateful_dataloader",), kills=()),
    *own("failing", "first_rollout.py"),
    *own("failing", "working_file.py", refuses_leftovers=True),
    *own("failing", "shared_epoch.py", edge=24),
    *own("failing", "table_as_sharded_tensor.py", ranks=2),
    *own("failing", "tally_in_rerun_steps.py", edge=24),
    *own("failing", "unused_meta_optimizer.py"),
    *own("failing", "uploader_in_flight.py"),
]

EFFECTS = [
    *own("effects", "posts.py", ", epochs", server="http"),
    *own("effects", "scored_by_script.py"),
    *own("effects", "two_phases.py", edge=24, save=17),
    *own("effects", "rounds.py"),
    *own("effects", "best_at_the_head.py", save=11),
    *own("effects", "first_effects.py", server="http"),
    *own("effects", "clears.py", needs_files=True),
    *own("effects", "pending_save.py", varies=["*/.metadata"], needs_files=True, env=WITH_HOST_BACKEND),
    *own("effects", "sweep.py", needs_files=True),
    *own("effects", "bucket.py", "file, buffer", server="s3"),
]

BY_CLOCK = {"way": "recorded", "is_seeded": False, "expected": "equivalent", "kills": (),
    "again": {"KIT_KEEPS_HASHES": "1"}, "reason": "other random numbers: its seed comes from the clock"}
"""Their data differ after a restart, so lmres may need a second attempt to learn that no resume repeats them."""
BUILT = [
    *own("built", "once.py", """hooks, hooks epochs, prunes, parametrizes epochs, recomputes, casts, clips epochs,
        projects""", edge=24),
    *own("built", "once.py", "registers, registers epochs", edge=24, expected="bitwise"),  # too few steps to verify
    *own("built", "once.py", "wraps epochs", ranks=2, edge=24),
    *own("built", "sources.py", "reader, process, queue, future, epochs"),
    *own("built", "sources.py", "process saves", save=20),
    *own("built", "sources.py", "reader clock saves, loader clock saves", edge=12, **BY_CLOCK),
    *each("built", "interleaved.py", INTERLEAVINGS, steps=range(1, 36), first=(28,), again=REREADS),
    *each("built", "interleaved.py", "turns 2, slices 2, closures 2", first=(20,), kills=[(25, 30)], again=REREADS),
    *own("built", "validation_queue.py", "thread, process, generator, thread first", edge=24, first=(19, 3)),
    *own("built", "validation_queue.py", "thread random, process random, generator random", edge=24, first=(19, 3),
         expected="bitwise"),
    *own("built", "grouped_samples.py", first=(28,), kills=()),
    *own("built", "validation_queue.py", "results", edge=24, first=(19,), steps=range(9, 30), kills=()),
    *own("built", "sources.py", "sampler", edge=32, python="frameworks", imports=("torchdata.stateful_dataloader",)),
]

FORMS = [
    *own("forms", "entry_points.py", "library, retry, thread", ranks=2, edge=24),
    *own("forms", "entry_points.py", "built_before, folds, loop_in_thread, pool", edge=24, kills=()),
    *own("forms", "entry_points.py", "thread_per_epoch", way="recorded", expected="unprotected", kills=()),
    *own("forms", "entry_points.py", "fire, click, typer, hydra, absl", edge=24, python="libraries", kills=(),
        varies=["hydra/*"]),
    *own("forms", "criterion.py", ranks=2),
    *own("forms", "criterion.py", "learned", ranks=3, kills=()),
    *own("forms", "late_objects.py", "local_class, hooks", edge=24),
    *own("forms", "late_objects.py", "local_class epochs, imported, hooks epochs", edge=24, kills=()),
    *own("forms", "communication_hooks.py", "power_sgd, local_sgd", ranks=2),
    *own("forms", "communication_hooks.py", "error_feedback", ranks=2, kills=()),
    *own("forms", "compressed_logs.py", edge=24, needs_files=True, varies=["log.*"]),
    *own("forms", "library_habits.py", "indices, stream, rollout", edge=24, needs_files=True, kills=()),
    *own("forms", "library_data.py", "objects, poisson, poisson_workers", edge=25, needs_files=True),
    *own("forms", "library_data.py", "times", edge=25, needs_files=True, python="libraries", kills=()),
    *own("forms", "followed_sweep.py", ranks=2, needs_files=True),
    *own("forms", "endless_sampler.py", "0, 2", kills=()),
    *own("forms", "caches.py", "average, late_average, constants", kills=()),
    *own("forms", "caches.py", "sharded_average, local_average", ranks=2, kills=()),
]
# Only an agent stops rank 0 before optuna records the error of its peer.
OPTUNA = own("forms", "followed_sweep.py", "optuna", ranks=2, python="libraries", varies=["study.db"], way="agents")

WITHOUT_NOISE = {"FAKECUDA_NOISE": "0"}
"""For programs that print a bfloat16 loss or a count of predictions. The simulated GPU's noise changes such a value
rarely, but then by a whole unit, so a few clean runs cannot measure its tolerance."""
NEEDS_DEVICE = {"device_seed": "1", "env": WITHOUT_NOISE}
"""For programs that do not run on the CPU, even without lmres."""
AFTER_EVALUATION = {"edge": 10, "first": (11, 8)}
"""The FSDP1 programs save after step 10. Most of them evaluate after step 11."""

NATIVE = [
    *own("native", "native.py", "--mode ddp, --mode ddp --workers 2, --mode fsdp2", ranks=2, edge=16),
    *own("native", "native.py", "--mode hsdp --epochs 5", ranks=4, edge=12),
    *own("native", "native_ema.py", ", --perm global", ranks=2, edge=24),
    *own("native", "native_ema.py", "--scale 1e36 --factor 1000", ranks=2, edge=24, needs_more_repeats=True),
    *own("native", "fsdp1.py", """FULL_SHARD+prefetch FULL_SHARD+orig+bf16+no_sync+frozen,
        SHARD_GRAD_OP+orig+graph+zeros SHARD_GRAD_OP+inside+recompute+bf16+late, NO_SHARD+bf16 NO_SHARD+orig""",
        ranks=2, env=WITHOUT_NOISE, **AFTER_EVALUATION),
    *own("native", "fsdp1.py", "HYBRID_SHARD+orig _HYBRID_SHARD_ZERO2+no_sync", ranks=4, **AFTER_EVALUATION),
    *own("native", "fsdp1.py", "FULL_SHARD+offload SHARD_GRAD_OP+offload+orig+bf16", ranks=2, offloads=True, kills=(),
        **NEEDS_DEVICE, **AFTER_EVALUATION),
    *own("native", "parallelisms.py", "zero, 1f1b, zero_bubble, sequence, experts, context", ranks=2, edge=11),
]

DATASETS = ("datasets", "torchdata.stateful_dataloader")
LLAMA = ("transformers.trainer", "transformers.models.llama.modeling_llama", "deepspeed")


def program_of(tested: str, **columns: Any) -> dict[str, Any]:
    """Return the columns of a program of this folder that has the same imports as that one of the tests."""
    return {"python": "frameworks", "imports": IMPORTED[tested], "ranks": 2, **columns}


FRAMEWORKS = [
    *framework("with_accelerate.py", "., . --bare --no-workers"),
    *framework("with_accelerate.py", ". --bf16 --no-workers", env=WITHOUT_NOISE),
    *own("frameworks", "accelerate_loop.py", **program_of("with_accelerate.py", edge=10)),
    *framework("with_transformers.py", """., . --stock, . --bare --no-workers, . --bf16 --no-workers --subclass,
        . --bare --no-workers --count, . --wide --no-workers"""),
    *framework("with_transformers.py", ". --bf16 --deepspeed", ranks=1),
    *own("frameworks", "trainer_loop.py", **program_of("with_transformers.py", edge=10)),
    *framework("padded_trainer.py", "--trainer, --zero3", imports=LLAMA),
    *framework("with_lightning.py", """., . --long --metric, . --no-validation,
        . --no-validation --drop, . --no-validation --hidden, . --wide""", varies=["*tfevents*"]),
    *framework("with_lightning.py", ". --bf16 --no-checkpoints", varies=["*tfevents*"], env=WITHOUT_NOISE),
    *framework("with_fabric.py", "."),
    *framework("lightning_table.py", "--flush=4, --flush=8, --flush=8 --save=3, --no-steps, --no-steps --save=9",
        ranks=1, imports=IMPORTED["with_lightning.py"]),
    *own("frameworks", "lightning_loop.py", "--epochs 4 --bar 1, --epochs 4 --ckpt 5",
        **program_of("with_lightning.py", edge=8, save=11)),
    *framework("with_deepspeed.py", """. --stage=0 --precision=bf16, . --stage=1 --precision=fp16,
        . --stage=2 --offload=torch, . --stage=3 --precision=bf16, . --stage=3, . --pipe=2"""),
    *framework("with_deepspeed.py", ". --precision=fp16 --load, . --stage=3 --load", ranks=1),
    *own("frameworks", "deepspeed_loop.py", "--stage 0, --stage 1 --save 9, --stage 2, --stage 3, --pipe 2",
        **program_of("with_deepspeed.py", edge=12, save=9)),
    *own("frameworks", "deepspeed_parallel.py", "tensor, experts", ranks=2, edge=11, python="frameworks",
        imports=(*IMPORTED["with_deepspeed.py"], "transformers.models.llama.modeling_llama")),
    *own("frameworks", "fsdp1_frameworks.py", "accelerate, transformers, lightning", needs_files=True,
        **program_of("with_transformers.py", **NEEDS_DEVICE, **AFTER_EVALUATION)),
    *framework("with_megatron.py", """, --tensor=2, --distributed-optimizer --overlap,
        --half=bf16 --distributed-optimizer --experts=4, --half=fp16 --pipeline=2 --chunks=2"""),
    *framework("with_megatron.py", "--pipeline=2", hangs_on_device="it receives device tensors in host buffers"),
    *framework("with_torchtitan.py", """, --tensor=2 --steps=8, --steps=11 --count,
        --steps=11 --data=whole --workers=1, --steps=11 --data=forgetful"""),
    *framework("with_torchtitan.py", "--folder=../r0/outputs", varies=["*/.metadata"]),  # all ranks need one folder
    *framework("with_torchtitan.py", "--replicas=2 --steps=8", ranks=4),
    *framework("new_board.py", ranks=1, imports=DATASETS, env={"OUT": "out"}, varies=["*tfevents*"]),
    *streams("""hf 0 130, hf 2 130 persistent, hf 0 130 stateful, hf_shuffled 0 50, map 0 50 stateful,
        map 2 50 stateful, map 2 50 stateful persistent, stream 2 130 stateful, stream 0 60 stateful""",
        "frameworks", python="frameworks", imports=DATASETS),
    *framework("hops/hf.py", ", --shuffle", ranks=1, imports=DATASETS, env={"STEPS": "30"}),
]
# fmt: on


def library(program: str, variants: str, *imports: str, **columns: Any) -> list[Row]:
    """Each makes four epochs of eight steps."""
    imports = ("tests.corpus.programs.cpu_builds", *imports)
    usual = {"edge": 16, "first": (19, 16), "env": {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}}
    return own("libraries", program, variants, python="libraries", imports=imports, **usual | columns)


TRL = ("trl.trainer.sft_trainer", "trl.trainer.dpo_trainer", "transformers.models.gpt2.modeling_gpt2")
LIBRARIES = [
    *library(
        "mmengine_runner.py",
        "epochs, iterations",
        "mmengine.runner",
        varies=[
            "out/2*",
            "*/last_checkpoint",
            "*.pth:*experiment_name",
            "*.pth:meta.time",
            "*.pth:*.eta",
            "*time._log_history",
        ],
    ),
    *library("ignite_engine.py", "", "ignite.engine", "ignite.handlers", save=17),
    *library("speechbrain_brain.py", ", --checkpoints", "speechbrain", save=17, varies=["*/CKPT.yaml"]),
    *library("timm_loop.py", "", "timm", save=17),
    *library("rich_bars.py", "", "rich.progress", edge=12),
    *library("trl_trainer.py", "sft, dpo", *TRL, save=21, varies=["*/README.md"]),  # its tags come from a set
]


def trainer(program: str, variants: str, *imports: str, **columns: Any) -> list[Row]:
    """Each makes three epochs of 20 steps. The first failure is in the second epoch."""
    imports = ("tests.corpus.programs.offline", "tests.corpus.programs.cpu_builds", *imports)
    usual = {"edge": 20, "first": (23, 20)}
    return own("trainers", program, variants, python="trainers", imports=imports, **usual | columns)


# The second file names the checkpoint that the newest start has loaded.
(OPEN_CLIP,) = trainer("open_clip_main.py", "csv", "open_clip_train.data", varies=["*/out.log", "*/params.txt"])
IN_COMPOSER = ["*.pt:*_to_timestamp", "*.pt:*_wct", "*.pt:*.train_pbar"]
"""Its checkpoints have clock times, and the caption of the progress bar, of which only the count is restored."""
TRAINERS = [
    *trainer("mosaic_loop.py", "0, 2", "streaming"),
    *trainer("mosaic_passes.py", "0 dropped, 2 dropped, 0 kept, 2 kept, 0 ahead, 2 ahead", "streaming", kills=()),
    *trainer("composer_trainer.py", "", "streaming", "composer", save=16, varies=IN_COMPOSER),
    *trainer("composer_trainer.py", "evaluates", "streaming", "composer", kills=(), varies=IN_COMPOSER),
    *trainer("torchtune_lora.py", "", "torchtune.training", "torchtune.datasets", varies=["cache/*", "out/logs/*"]),
    *trainer(
        "litgpt_pretrain.py",
        "",
        "litgpt.pretrain",
        "litdata",
        save=16,
        varies=["*/index.json", "*.csv"],
        needs_more_repeats=True,
    ),
    *trainer("webdataset_loop.py", "0, 2", "webdataset"),
    *trainer("olmo_trainer.py", "", "olmo_core.train.train_module", save=16, varies=["*/.metadata"]),
    OPEN_CLIP,
    replace(OPEN_CLIP, command="open_clip_main.py webdataset", **BY_CLOCK),
]


def under_agents(row: Row) -> Row:
    return replace(row, way="agents", expected="bitwise" if row.needs_more_repeats else row.expected)


FORKED = [*SMALL, *FAILING, *EFFECTS, *BUILT, *FORMS, *NATIVE, *FRAMEWORKS, *LIBRARIES, *TRAINERS]
ROWS = [*FORKED, *(under_agents(row) for row in FORKED if row.kills), *OPTUNA]
assert len({row.name for row in ROWS}) == len(ROWS), "two rows have the same name"
