"""Run programs of other training frameworks, in the environment that has them."""

from __future__ import annotations

import contextlib
import random
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.contract.resume_kit import Life, Nursery, Trial
from tests.e2e.kit.corruption import REPLAY_POLICY, corruptions
from tests.e2e.kit.running import Run, running

PYTHON = Path(sys.prefix, "frameworks", "bin", "python")
COLD = "workers: {warm: false}\n"
"""These runs end before a fork server could import the framework."""
IMPORTED = {
    "with_lightning.py": ("lightning.pytorch",),
    "with_fabric.py": ("lightning.pytorch",),
    "with_transformers.py": ("transformers.trainer", "transformers.models.gpt2.modeling_gpt2"),
    "with_lora.py": ("transformers.trainer", "transformers.models.llama.modeling_llama"),
    "with_accelerate.py": ("accelerate",),
    "with_deepspeed.py": ("deepspeed.runtime.zero.muon.muon_optimizer",),  # needs torch's compiler
    "with_megatron.py": ("megatron.core.models.gpt.gpt_layer_specs", "megatron.core.optimizer"),
    "with_torchtitan.py": ("tests.e2e.programs.state.torchtitan_on_cpu",),
}
BEFORE_IMPORTS = (
    "DS_ACCELERATOR=cpu",
    "HF_HUB_OFFLINE=1",
    "WANDB_MODE=disabled",
    "TORCHDYNAMO_DISABLE=1",  # Megatron would compile its functions
    "JE_ARROW_MALLOC_CONF=background_thread:false",  # a process with PyArrow's thread could not be forked
)
MEGATRON_CHECKPOINTS = (
    "--tensor=2",
    "--recipe --half=bf16 --pipeline=2",
    "--recipe --half=bf16 --distributed-optimizer --overlap",
    "--recipe --half=bf16 --distributed-optimizer --optimizer-format=fully_reshardable",
)
"""Layouts that load in place, through ``cat`` (gated linear units), into one buffer, and through temporary tensors."""
TORCHRUN = {"TORCHELASTIC_RUN_ID": "run", "GROUP_RANK": "0", "GROUP_WORLD_SIZE": "1"}


@contextlib.contextmanager
def nursery_with(modules: Sequence[str], python: Path = PYTHON) -> Iterator[Nursery]:
    """Yield a nursery of this Python that has imported these modules."""
    assert python.exists(), f"{python} is missing; run tests/run.sh --release frameworks"
    with pytest.MonkeyPatch.context() as patch:
        for each in BEFORE_IMPORTS:
            patch.setenv(*each.split("="))
        found = Nursery(str(python), modules)
    with contextlib.closing(found):
        yield found


@contextlib.contextmanager
def with_agents(
    nursery: Nursery, folder: Path, program: tuple[str, ...], *, is_forked: bool = False, **settings: Any
) -> Iterator[Run]:
    """Run a program whose workers import the framework themselves, as one test of each framework must. ``is_forked``:
    they get it from their fork servers instead, which takes less time. The clean run is always forked."""
    arguments = [each.replace("FOLDER", str(folder / "clean")) for each in program]
    ranks = int(settings.get("nnodes", "2").partition(":")[0]) * settings.get("nproc", 1)
    clean = Trial(nursery, folder, *arguments, ranks=ranks, env=TORCHRUN).clean()
    imported = (*BEFORE_IMPORTS, "torch._dynamo", *IMPORTED[program[0]]) if is_forked else ()
    with running(folder, *program, python=nursery.python, preload=is_forked, imported=imported, **settings) as run:
        run.expected = dict(enumerate(clean.last_words))
        yield run


def repeat_a_step(trial: Trial, *, step: int = 5, files: int) -> Life:
    """Check that a life which resumes at this step ends like a clean one. Return the recorded life."""
    clean, recorded = trial.clean(), trial.recorded(5, 6)
    resumed = trial.resumed(step, files=files)
    assert resumed.codes == [0] * trial.ranks, (resumed.noted("failure"), resumed.err)
    assert len(resumed.noted("restored")) == trial.ranks
    assert not any(
        "is incompatible" in note[3] or "does not fit" in note[3]
        for note in (*recorded.noted("armed"), *resumed.noted("returned"))
    )
    assert recorded.last_words == clean.last_words
    assert resumed.last_words == clean.last_words
    return recorded


def assert_comes_back_exactly(nursery: Nursery, folder: Path, words: str) -> None:
    """Kill a worker of this program under real agents, and check that it ends as without the failure."""
    program = tuple(words.split())
    chance = random.Random(str(program))
    with with_agents(nursery, folder, program, policy=COLD) as run:
        run.cluster.form("a", "b")
        run.wait_steps(chance.randint(4, 8))
        run.kill_worker(chance)
        run.assert_bitwise()
        run.assert_lost_at_most(2)
        assert run.cluster.all_events("resume_degraded") == []


def assert_resumes_exactly(nursery: Nursery, folder: Path, words: str) -> None:
    """Like ``assert_comes_back_exactly``, but with forked workers, and with the kill after a fixed step."""
    with with_agents(nursery, folder, tuple(words.split()), is_forked=True, env={"HOLD_AT": "7"}) as run:
        run.kill_when_held("a", "b")
        run.assert_bitwise()
        assert {event["level"] for event in run.cluster.all_events("recovery_completed")} == {"exact"}, run.logs()
        assert len(run.cluster.all_events("checkpoint_restored", generation=2)) == 2
        assert corruptions(run) == []


def assert_wrong_node_is_replaced(nursery: Nursery, folder: Path, words: str, nodes: str) -> None:
    """Let node b multiply matrices wrongly. Check that it is named and replaced, and that its steps are undone."""
    env = {"WRONG_NODE": "b", "WRONG_AT": "24"}
    settings = {"nnodes": f"{len(nodes)}:{len(nodes) + 1}", "policy": REPLAY_POLICY, "env": env}
    with with_agents(nursery, folder, tuple(words.split()), is_forked=True, **settings) as run:
        run.cluster.form(*nodes, "s")
        run.wait_generation(2)
        run.assert_bitwise()
        assert_b_is_replaced(run)


def assert_b_is_replaced(run: Run) -> None:
    """Check that only node b was blamed for silent corruption, and that the standby has taken its slot."""
    faults = corruptions(run)
    named = [fault["suspects"] for fault in faults if fault["verdict"] == "attributed"]
    assert named == [[{"node_id": "b", "rank": 1}]], faults
    assert run.plan(run.generation())["active"]["1"] == "s"


def assert_megatron_skips_its_checkpoint(nursery: Nursery, folder: Path, words: str) -> None:
    """Check that a resume is exact, and reads under 5 % of the bytes of the program's own checkpoint."""
    checkpoint = folder / "checkpoint"
    arguments = (*words.split(), "--width=512", "--steps=5", f"--checkpoint={checkpoint}")
    trial = Trial(nursery, folder, "with_megatron.py", *arguments, ranks=2, env={**TORCHRUN, "FEW_TOKENS": "1"})
    recorded = trial.recorded(3, settings={"replay_every": 0})
    resumed = trial.resumed(3, settings={"replay_every": 0})
    assert resumed.codes == [0, 0], (resumed.noted("failure"), resumed.err)
    assert (resumed.level, resumed.last_words) == (("exact", ""), recorded.last_words)

    read = sum(int(line.split()[1]) for out in resumed.out for line in out.splitlines() if line.startswith("READ"))
    stored = sum(path.stat().st_size for path in checkpoint.iterdir())
    print(f"read {read} of {stored} bytes")
    assert 0 < read < 0.05 * stored


def assert_megatron_is_replayed(nursery: Nursery, folder: Path) -> None:
    """Check that Megatron Core repeats a step, and that its linear layers are replayed."""
    recorded = repeat_a_step(Trial(nursery, folder, "with_megatron.py", ranks=2, env=TORCHRUN), files=6)
    assert recorded.noted("replays") == [["replays", 16, 17, "GPTModel: GPTModel is not a plain module"]] * 2
