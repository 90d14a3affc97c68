"""``lmres checkpoints`` on what real runs have written, in a bucket, and its memory."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch import nn

from lmres.adapters.capture.state import TrainingState
from tests.contract.export import export_kit as kit
from tests.contract.export.export_kit import lmres
from tests.e2e.kit.frameworks import COLD, PYTHON
from tests.e2e.kit.running import running
from tests.support.s3_server import running_s3

MEASURED = """
import sys
from lmres.cli.main import main

def kib(name):
    return next(int(line.split()[1]) for line in open("/proc/self/status") if line.startswith(name))

def peak(directory, form):
    with open("/proc/self/clear_refs", "w") as file:
        file.write("5")  # the peak begins again
    before = kib("VmRSS")
    assert main(["checkpoints", "export", directory, "--to", f"{directory}-{form}", "--format", form]) == 0
    return (kib("VmHWM") - before) * 1024

small, large = sys.argv[1:]
for form in ("safetensors", "dcp"):
    peak(small, form)  # torch's own memory
print(peak(large, "safetensors"), peak(large, "dcp"))
"""
PRETRAINED = """
import sys, torch
from safetensors.torch import load_file, load_model
from transformers import AutoModelForCausalLM

own = AutoModelForCausalLM.from_pretrained(sys.argv[1])
for folder in sys.argv[2:]:
    model, report = AutoModelForCausalLM.from_pretrained(folder, output_loading_info=True)
    assert not any(report.values()), report
    assert model.lm_head.weight is model.transformer.wte.weight
    torch.testing.assert_close(model.state_dict(), own.state_dict(), rtol=0, atol=0)
    assert model.config.architectures == own.config.architectures
    assert model.generation_config.eos_token_id == own.generation_config.eos_token_id
    assert "lm_head.weight" not in load_file(f"{folder}/model.safetensors")
    load_model(model, f"{folder}/model.safetensors", strict=True)
"""


def test_an_export_needs_at_most_twice_the_largest_tensor(tmp_path: Path) -> None:
    """The state is twelve times as large. Three ranks hold rows of two tensors, and columns of two others."""
    side = 2048
    wholes = [torch.randn(side, side) for _ in range(4)]
    for rank in range(3):
        model = nn.ParameterList(each.chunk(3, at % 2)[rank].contiguous() for at, each in enumerate(wholes))
        optimizer = torch.optim.Adam(model.parameters())
        specs = {}
        for at, each in enumerate(model):
            optimizer.state[each] = {"exp_avg": each.detach() + 1, "exp_avg_sq": each.detach() + 2}
            spec = {"shape": [side, side], "placements": [f"S({at % 2})"], "mesh": [3], "coordinate": [rank]}
            specs |= dict.fromkeys((f"r0.p.{at}", f"o0.g0.{at}.exp_avg", f"o0.g0.{at}.exp_avg_sq"), spec)
        kit.save(
            tmp_path / "large", TrainingState(roots=(model,), optimizers=(optimizer,)), rank=rank, ranks=3, specs=specs
        )
    kit.save(tmp_path / "small", kit.trained(kit.Net()))
    command = [sys.executable, "-c", MEASURED, tmp_path / "small", tmp_path / "large"]
    peaks = subprocess.check_output(command, text=True, timeout=180).splitlines()[-1].split()
    print("peaks, in largest tensors:", [round(int(each) / wholes[0].nbytes, 2) for each in peaks])
    assert max(map(int, peaks)) <= 2 * wholes[0].nbytes
    expected = kit.as_bits({str(at): each for at, each in enumerate(wholes)})
    assert kit.of_safetensors(tmp_path / "large-safetensors") == expected
    found = kit.of_dcp(tmp_path / "large-dcp")
    assert found["model"] == expected
    assert found["optimizer"]["state"]["3"]["exp_avg_sq"] == kit.as_bits(wholes[3] + 2)


def test_a_bucket_is_listed_verified_and_exported(tmp_path: Path) -> None:
    state = kit.trained(kit.Net())
    (tmp_path / "s3").mkdir()
    with running_s3(tmp_path / "s3") as server:
        url = server.directory()
        assert lmres("list", url)["steps"] == []
        for step in (1, 2):
            folder = kit.save(url, state, ranks=2, step=step)
            kit.save(url, state, rank=1, ranks=2, step=step, has=("own",))
        assert [step["step"] for step in lmres("verify", url)["steps"]] == [2, 1]
        for at, place in enumerate((url, folder.parent, folder)):
            assert lmres("export", place, "--to", tmp_path / str(at), "--format", "dcp")["step"] == 2
            assert kit.of_dcp(tmp_path / str(at)) == kit.by_torch(state.roots[0], state.optimizers)
        part = str(folder / "rank-000001.own")
        server.client.put_object(Bucket="bucket", Key=part.removeprefix("s3://bucket/"), Body=b"other")
        assert [each["file"] for step in lmres("verify", url, code=1)["steps"] for each in step["damaged"]] == [part]
        lmres("export", url, "--to", f"{url}/out", code=64)


def test_the_replicas_of_quorum_mode_count_as_one_job(tmp_path: Path) -> None:
    files = tmp_path / "ck"
    policy = f"mode: quorum\ncheckpoint: {{interval_steps: 1, durable: {{directory: {files}, interval_steps: 4}}}}\n"
    with running(tmp_path, "replicated.py", "gan", policy=policy) as run:
        assert [node.wait_exit() for node in run.cluster.form("a", "b")] == [0, 0], run.logs()
    steps = [step for step in lmres("verify", files)["steps"] if step["complete"]]
    assert {step["run_id"] for step in steps} == {f"{run.cluster.run_id}.{group}" for group in range(2)}
    job = (files, "--rdzv-id", run.cluster.run_id)  # the replicas may have written different steps
    lmres("export", *job, "--to", tmp_path / "out", code=64)
    found = lmres("export", *job, "--to", tmp_path / "out", "--model", "Sequential", "--format", "dcp")
    assert found["step"] == max(step["step"] for step in steps)
    state = kit.of_dcp(tmp_path / "out")
    assert state["model"].keys() > state["optimizer"]["state"].keys() > {"0.weight", "4.bias"}
    assert state["optimizer"]["state"]["4.bias"]["step"] == kit.as_bits(torch.tensor(float(found["step"])))


def files_of(folder: Path, *program: str) -> Path:
    """Let two ranks of a framework's program run to their end, and return the directory with each sixth step."""
    durable = f"{{directory: {folder / 'ck'}, interval_steps: 6, keep: 9}}"
    policy = f"{COLD}checkpoint: {{interval_steps: 1, durable: {durable}}}\n"
    with running(folder, *program, python=str(PYTHON), preload=False, policy=policy, nnodes="1:1", nproc=2) as run:
        (node,) = run.cluster.form("a")
        assert node.wait_exit() == 0, run.logs()
    return folder / "ck"


def test_from_pretrained_loads_the_export_of_a_trainer(tmp_path: Path) -> None:
    """The Trainer's own checkpoint of the same step is the reference."""
    files = files_of(tmp_path, "with_transformers.py", "FOLDER", "--no-workers")
    for to in ("folder", "beside/model.safetensors"):
        assert lmres("export", files, "--step", 12, "--to", tmp_path / to)["notes"] == []
    assert len(lmres("export", files, "--to", tmp_path / "alone" / "weights.safetensors")["notes"]) == 1
    assert [path.name for path in (tmp_path / "alone").iterdir()] == ["weights.safetensors"]
    folders = (tmp_path / name for name in ("transformers/checkpoint-12", "folder", "beside"))
    env = {**os.environ, "HF_HUB_OFFLINE": "1"}
    subprocess.run([PYTHON, "-c", PRETRAINED, *folders], env=env, check=True, timeout=180)


@pytest.mark.parametrize(
    ("words", "name"),
    [
        ("with_deepspeed.py FOLDER --stage=2", "4.weight"),
        ("with_deepspeed.py FOLDER --stage=3", None),
        ("with_megatron.py --tensor=2", None),
        ("with_megatron.py --half=bf16", "output_layer.weight"),
    ],
)
def test_a_layout_of_a_framework_is_exported_whole_or_refused(tmp_path: Path, words: str, name: str | None) -> None:
    files = files_of(tmp_path, *words.split())
    lmres("export", files, "--to", tmp_path / "out", "--format", "dcp", code=64)
    print(lmres("export", files, "--to", tmp_path / "out", code=0 if name else 64))
    assert name in kit.of_safetensors(tmp_path / "out") if name else not (tmp_path / "out").exists()
