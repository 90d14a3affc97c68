"""An updated run ends bit for bit like a run without lmres that makes the same change at that step."""

import json
import random
import shutil

import pytest

from tests.contract.resume_kit import COMMON, Trial
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.commands import lmres
from tests.e2e.kit.frameworks import BEFORE_IMPORTS, IMPORTED, PYTHON, TORCHRUN, nursery_with
from tests.e2e.kit.running import PROGRAMS, running

UPDATE_AFTER = 5
EDITS = {
    "LEARNING_RATE = 0.001": "LEARNING_RATE = 0.004",
    "is_changed = steps_made >= CHANGE_AT": "is_changed = True",
    "# log": "os.write(1, f'new line {step}\\n'.encode())",
}
HOLD_AT = 35
FORCED_SNAPSHOT_AT = 33
"""A recovery prefers the program's checkpoint of step 32 to an older snapshot, and is then not bit for bit. A busy host
may skip all ordinary snapshots until ``HOLD_AT``, but it never skips a multiple of ``keep_every``."""


def safe_step(run):
    nodes = json.loads(lmres(run.cluster, "status", "--json"))["nodes"]
    return min((node["state"] or {}).get("safe_step") or 0 for node in nodes)


def assert_update_equals_change(nursery, folder, name, **settings):
    """Update the program, revert the files on disk, and kill a worker. The run must stay on the updated version."""
    source = shutil.copytree(PROGRAMS / "updated", folder / "source")
    original = (source / "settings.py").read_text()
    for helper in ("common.py", "torchtitan_0_3.py", "torchtitan_on_cpu.py"):
        shutil.copy(COMMON / helper, source)
    env = {"STEP_S": "0", "SLOW_FROM": str(UPDATE_AFTER), "HOLD_AGAIN_AT": str(HOLD_AT)}
    durable = f"{{directory: {folder / 'files'}, keep_every: {FORCED_SNAPSHOT_AT}}}"
    policy = f"checkpoint: {{interval_steps: 1, durable: {durable}}}\n"
    with running(folder, str(source / name), "FOLDER", nnodes="2:2", env=env, policy=policy, **settings) as run:
        first, _ = run.cluster.form("a", "b")
        run.wait_step(UPDATE_AFTER)
        edited = original
        for old, new in EDITS.items():
            assert old in edited
            edited = edited.replace(old, new)
        (source / "settings.py").write_text(edited)

        result = json.loads(lmres(run.cluster, "update", "--json"))
        assert [path.rpartition("/")[2] for path in result["changed"]] == ["settings.py"]
        assert any("lr of optimizer" in line and "0.004" in line for line in result["applied"]), result
        assert result["overridden"] == []

        run.wait_step(HOLD_AT)
        step = result["step"]
        assert run.printed()[: HOLD_AT - 1] == list(range(1, HOLD_AT))
        assert f"new line {step + 1}\n" in first.log and f"new line {step}\n" not in first.log
        (source / "settings.py").write_text(original)
        wait_until("a snapshot after the program's checkpoint", lambda: safe_step(run) >= FORCED_SNAPSHOT_AT)
        run.kill_worker(random.Random(1))

        env = {**TORCHRUN, "CHANGE_AT": str(step)}
        reference = Trial(nursery, folder, str(source / name), str(folder / "clean"), ranks=2, env=env).clean()
        run.expected = dict(enumerate(reference.last_words))
        run.assert_bitwise()


def test_a_plain_loop(nursery, tmp_path):
    assert_update_equals_change(nursery, tmp_path, "plain_loop.py")


@pytest.mark.parametrize("name", ["with_transformers.py", "with_lightning.py", "with_torchtitan.py"])
def test_a_framework_that_loads_its_own_checkpoint(tmp_path, name):
    imported = (*BEFORE_IMPORTS, "torch._dynamo", *IMPORTED[name])
    with nursery_with(IMPORTED[name]) as nursery:
        assert_update_equals_change(nursery, tmp_path, name, python=str(PYTHON), preload=True, imported=imported)


MEGATRON_CHECKPOINT = {
    "    total = 0.0\n": """    total = 0.0
    if os.path.exists("own.pt"):
        saved = torch.load("own.pt", weights_only=False)
        optimizer.load_state_dict(saved["optimizer"])
        schedule.load_state_dict(saved["schedule"])
""",
    "        pace(step + 1)\n": """        print("rate", optimizer.param_groups[0]["lr"])
        if step % 4 == 3:
            torch.save({"optimizer": optimizer.state_dict(), "schedule": schedule.state_dict()}, "own.pt")
""",
}


def test_megatron_follows_the_new_schedule_despite_its_own_checkpoint(tmp_path):
    (source,) = (path.read_text() for path in PROGRAMS.rglob("with_megatron.py"))
    for old, new in MEGATRON_CHECKPOINT.items():
        assert old in source
        source = source.replace(old, new)
    script = tmp_path / "train.py"
    script.write_text(source)
    with nursery_with(IMPORTED["with_megatron.py"]) as nursery:
        trial = Trial(nursery, tmp_path, str(script), "--steps", "30", env=TORCHRUN)
        recorded = trial.recorded(9)
        script.write_text(source.replace("1e-2", "4e-3"))
        life = trial.resumed(9, settings={"trial_until_step": 14}, env={"KIT_PREVIOUS_SOURCE": source})
        expected = trial.clean()
    assert life.codes == [0], (life.noted("failure"), life.err)
    rates = [line for line in life.out[0].splitlines() if line.startswith("rate")]
    assert len(rates) == 21 and "\n".join(rates) in expected.out[0] and rates[-2] not in recorded.out[0]
    assert any("max_lr of optimizer" in line for note in life.noted("updated") for line in note[1])
