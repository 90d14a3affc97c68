"""What ``lmres checkpoints export`` writes is what torch itself says of the model and its optimizer, to the bit."""

import copy
import resource
import signal
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file, load_model
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from lmres.adapters.capture.layout import read
from lmres.adapters.capture.state import TrainingState
from lmres.adapters.spi import registry
from lmres.adapters.spi.framework import Framework
from tests.contract.export import export_kit as kit
from tests.contract.export.export_kit import as_bits, lmres
from tests.stored import kit as stored

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


@pytest.fixture
def export(tmp_path):
    """Return a function that saves states as those of the ranks, and returns what the command prints of them."""

    def run(states, *arguments, to="out", code=0):
        kit.save_all(tmp_path / "ck", *states)
        found = lmres("export", tmp_path / "ck", "--to", tmp_path / to, *arguments, code=code)
        assert not list(tmp_path.rglob(".lmres-export-*"))
        return found

    return run


def linear(rows=3, columns=3):
    return kit.trained(nn.Linear(columns, rows), data=torch.ones(columns))


def both(*states):
    return TrainingState(roots=sum((s.roots for s in states), ()), optimizers=sum((s.optimizers for s in states), ()))


def test_a_model_in_wrappers_has_the_names_of_its_state_dict(export, tmp_path):
    model = kit.Net()
    model.module = nn.Sequential(inner := nn.BatchNorm1d(2), nn.Sequential(inner))  # a name that is no wrapper's
    model.second = model.module
    expected = model.state_dict()
    model.up = checkpoint_wrapper(model.up)
    found = export([TrainingState(roots=(torch.compile(nn.DataParallel(model)),))])
    assert (found["notes"], found["model"]) == ([], "model 0 (Net)")
    assert kit.of_safetensors(tmp_path / "out") == as_bits(dict(expected))
    with safe_open(tmp_path / "out" / "model.safetensors", "pt") as file:
        assert file.metadata().items() >= {"format": "pt", "step": "5", "head.weight": "embed.weight"}.items()


def test_a_tied_weight_is_stored_once_and_loads_under_all_its_names(export, tmp_path):
    state, other = kit.trained(kit.Net()), kit.Net()
    found = export([state])
    stored = load_file(tmp_path / "out" / "model.safetensors")
    assert set(state.roots[0].state_dict()) - set(stored) == {"head.weight", "again.weight", "again.bias"}
    assert (found["tensors"], found["bytes"]) == (len(stored), sum(each.nbytes for each in stored.values()))
    load_model(other, tmp_path / "out" / "model.safetensors", strict=True)
    assert as_bits(dict(other.state_dict())) == as_bits(dict(state.roots[0].state_dict()))


@pytest.mark.parametrize("form", ["safetensors", "dcp"])
def test_all_types_and_strides(export, tmp_path, form):
    model = nn.Conv2d(3, 4, 2).to(torch.bfloat16, memory_format=torch.channels_last)
    for name, tensor in {
        "odd": torch.tensor([True, False, True]),
        "repeated": torch.arange(3.0).expand(2, 3),
        "empty": torch.empty(0, 3),
        "special": torch.tensor([-0.0, float("nan")], dtype=torch.float64),
        "waves": torch.ones(2, dtype=torch.complex64),
        "small": torch.ones(3).to(torch.float8_e4m3fn),
    }.items():
        model.register_buffer(name, tensor)
    export([TrainingState(roots=(model,))], "--format", form)
    found = kit.of_dcp(tmp_path / "out")["model"] if form == "dcp" else kit.of_safetensors(tmp_path / "out")
    assert found == as_bits(dict(model.state_dict()))


def test_extra_state_that_is_a_tensor_comes_along(export, tmp_path):
    class Scaled(nn.Linear):
        def get_extra_state(self):
            return torch.arange(3, dtype=torch.uint8)

        def set_extra_state(self, state):
            pass

    model = nn.Sequential(Scaled(2, 2))
    export([TrainingState(roots=(model,))])
    assert kit.of_safetensors(tmp_path / "out") == as_bits(dict(model.state_dict()))


def test_what_cannot_be_exported_is_named(export):
    class Scaled(nn.Linear):
        def get_extra_state(self):
            return 1

    model = Scaled(2, 2)
    (note,) = export([TrainingState(roots=(model,))])["notes"]
    assert "Scaled" in note
    model.register_buffer("waves", torch.ones(2, dtype=torch.complex128))
    assert "waves" in export([TrainingState(roots=(model,))], to="other", code=64)["error"]


def test_the_files_of_a_framework_come_along(export, tmp_path, monkeypatch):
    class Configured(Framework):
        def model_files(self, root):
            yield root.up, {"config.json": root.up.config}

    monkeypatch.setattr(registry, "_frameworks", [Configured()])
    model = kit.Net()
    state = TrainingState(roots=(model,))
    (note,) = export([state], to="failed")["notes"]  # an adapter that fails does not end the capture
    assert "AttributeError" in note
    model.up.config = "new"
    (note,) = export([state], to="outer")["notes"]
    assert "--submodule" in note
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "config.json").write_text("mine")
    assert len(export([state], "--submodule", "up")["notes"]) == 1
    assert (tmp_path / "out" / "config.json").read_text() == "mine"
    assert export([state], "--submodule", "up", "--overwrite")["notes"] == []
    assert (tmp_path / "out" / "config.json").read_text() == "new"


def test_plain_torch_continues_from_dcp(export, tmp_path):
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    def optimizers(model, lr):
        betas = (torch.tensor(0.8), torch.tensor(0.9))
        first = torch.optim.Adam(model.up.named_parameters(), lr=torch.tensor(lr), betas=betas, foreach=False)
        return [first, torch.optim.SGD([model.embed.weight], lr=lr, momentum=0.9)]

    model, new = kit.Net(), kit.Net()
    old, fresh = optimizers(model, 0.1), optimizers(new, 0.5)
    for each in old:
        kit.trained(model, each)
    export([TrainingState(roots=(model,), optimizers=tuple(old))], "--format", "dcp")
    assert not any(b"lmres." in path.read_bytes().replace(b".lmres-", b"") for path in (tmp_path / "out").iterdir())
    state = dict(zip(("model", "optimizer"), get_state_dict(new, fresh), strict=True))
    dcp.load(state, checkpoint_id=tmp_path / "out")
    set_state_dict(new, fresh, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    assert kit.by_torch(new, fresh) == kit.by_torch(model, old) == kit.of_dcp(tmp_path / "out")


@pytest.mark.parametrize(("then", "dim"), [(1, 0), (4, 0), (4, 1)])
def test_a_rank_that_loads_a_dcp_reads_about_its_share(tmp_path, then, dim):
    """Torch's own planner says what the second of four ranks would read."""
    from torch.distributed.checkpoint import ChunkStorageMetadata, FileSystemReader
    from torch.distributed.checkpoint.planner_helpers import create_read_items_for_chunk_list

    whole = torch.randn(1023, 1024)
    for rank, shard in enumerate(whole.chunk(then, dim)):
        spec = {"shape": list(whole.shape), "placements": [f"S({dim})"], "mesh": [then], "coordinate": [rank]}
        state = TrainingState(roots=(nn.ParameterList([shard.contiguous()]),))
        kit.save(tmp_path / "ck", state, rank=rank, ranks=then, specs={"r0.p.0": spec} if then > 1 else {})
    lmres("export", tmp_path / "ck", "--to", tmp_path / "out", "--format", "dcp")
    assert kit.of_dcp(tmp_path / "out") == as_bits({"model": {"0": whole}})
    stored = FileSystemReader(tmp_path / "out").read_metadata()
    share = whole.chunk(4, dim)[1]
    mine = ChunkStorageMetadata(offsets=torch.Size([0, 256] if dim else [256, 0]), sizes=share.shape)
    items = create_read_items_for_chunk_list("model.0", stored.state_dict_metadata["model.0"], [mine])
    assert share.nbytes <= sum(stored.storage_data[item.storage_index].length for item in items) < 1.1 * share.nbytes


def test_the_trained_model_is_the_default(export, tmp_path):
    state = kit.trained(kit.Net())
    (model,), average, teacher = state.roots, torch.optim.swa_utils.AveragedModel(kit.Net()), nn.Linear(2, 2)
    state = replace(state, roots=(model.up, teacher, model, nn.MSELoss()), states={"ema": average})
    for at, (arguments, expected) in enumerate(
        [([], model), (["--model", "Linear"], teacher), (["--model", "ema", "--submodule", "module"], average.module)]
    ):
        export([state], *arguments, to=f"{at}.safetensors")
        assert kit.of_safetensors(tmp_path / f"{at}.safetensors") == as_bits(dict(expected.state_dict()))
    load_model(kit.Net(), tmp_path / "0.safetensors", strict=True)
    assert "ema" in export([state], "--model", "7", code=64)["error"]
    assert "embed" in export([state], "--submodule", "none", code=64)["error"]


def test_a_gan_needs_a_choice(export, tmp_path):
    first, second = linear(2), linear(4)
    gan = both(first, second)
    assert "--model" in export([gan], code=64)["error"]
    export([gan], "--model", "1", "--format", "dcp")
    assert kit.of_dcp(tmp_path / "out") == kit.by_torch(second.roots[0], second.optimizers)
    pair = nn.ModuleList(gan.roots)
    gan = replace(gan, optimizers=(torch.optim.SGD(pair.parameters()),))
    assert "--model all" in export([gan], "--model", "1", "--format", "dcp", to="no", code=64)["error"]
    export([both(first, second)], "--model", "all", "--format", "dcp", to="all")
    assert kit.of_dcp(tmp_path / "all") == kit.by_torch(pair, both(first, second).optimizers)


def test_the_state_of_a_manager(export, tmp_path):
    state = kit.trained(kit.Net())
    model, optimizer = state.roots[0].state_dict(), state.optimizers[0].state_dict()
    held = ({"step": 5}, {"default": {"model": {f"module.{k}": v for k, v in model.items()}, "optim": optimizer}})
    manager = SimpleNamespace(state_dict=lambda: held, load_state_dict=print)
    export([TrainingState(states={"manager": manager})], "--format", "dcp")
    optimizer["state"] = {str(key): value for key, value in optimizer["state"].items()}  # as torch stores all keys
    assert kit.of_dcp(tmp_path / "out") == as_bits({"model": dict(model), "optimizer": optimizer})


def test_the_stages_of_a_pipeline_are_joined_by_their_names(export, tmp_path):
    def stage(*names):
        part = nn.Sequential()
        for name in names:
            part.add_module(name, whole[name])
        return kit.trained(part, data=torch.ones(3))

    whole = nn.ModuleDict({name: nn.Linear(3, 3) for name in "abc"})
    stages = [both(stage("a"), stage("c")), stage("b")]
    export([*stages, *stages], "--format", "dcp")
    found = kit.of_dcp(tmp_path / "out")
    assert found["model"] == as_bits(dict(whole.state_dict()))
    assert [group["params"] for group in found["optimizer"]["param_groups"]] == [
        [f"{name}.{kind}" for name in "acb"] for kind in ("weight", "bias")
    ]
    assert found["optimizer"]["state"]["b.bias"] == as_bits(stages[1].optimizers[0].state[whole["b"].bias])


def sequence(count):
    return kit.trained(nn.Sequential(*(nn.Linear(3, 3) for _ in range(count))), data=torch.ones(3))


@pytest.mark.parametrize(
    "make",
    [lambda: (linear(), linear()), lambda: (linear(4), linear(3)), lambda: (sequence(1), sequence(2))],
    ids=["equal pieces", "unequal pieces", "stages with the same names"],
)
def test_a_piece_is_never_taken_for_the_whole(export, tmp_path, make):
    states = make()
    assert "weight" in export(states, code=64)["error"]
    assert not (tmp_path / "out").exists()
    is_pipeline = states[0].roots[0].state_dict().keys() != states[1].roots[0].state_dict().keys()
    assert len(export(states, "--rank", 1)["notes"]) == is_pipeline
    assert kit.of_safetensors(tmp_path / "out") == as_bits(dict(states[1].roots[0].state_dict()))
    export(states, "--rank", 2, to="no", code=64)


def test_a_replica_with_a_damaged_file_is_no_other_layout(tmp_path):
    state = linear()
    other = copy.deepcopy(state)
    other.optimizers[0].state.clear()
    path = kit.save_all(tmp_path, state, other) / "rank-000001.safetensors"
    path.write_bytes(path.read_bytes()[:-1] + b"\x55")
    lmres("export", tmp_path, "--to", tmp_path / "out", code=75)


def test_a_new_process_knows_the_sharding_classes(tmp_path, monkeypatch):
    engine = type("DeepSpeedEngine", (nn.ParameterList,), {})([torch.zeros(4)])
    model = nn.Linear(3, 3)
    zero = type("ZeroRedundancyOptimizer", (torch.optim.SGD,), {})(model.parameters())
    states = {
        "DeepSpeed's ZeRO 3 stores the parameters as flattened shards": TrainingState(roots=(engine,)),
        "(ZeroRedundancyOptimizer) is sharded across ranks": TrainingState(roots=(model,), optimizers=(zero,)),
    }
    for index, (reason, state) in enumerate(states.items()):
        kit.save(tmp_path / str(index), state)
        monkeypatch.setattr(registry, "_frameworks", [])
        found = lmres("export", tmp_path / str(index), "--to", tmp_path / "out", "--format", "dcp", code=64)
        assert reason in found["error"]


def test_an_optimizer_with_its_own_parameters_is_refused(export):
    model = nn.Linear(3, 3).bfloat16()
    state = TrainingState(
        roots=(model,), optimizers=(torch.optim.SGD([p.detach().float() for p in model.parameters()]),)
    )
    assert "safetensors" in export([state], "--format", "dcp", code=64)["error"]
    assert len(export([state])["notes"]) == 1


@pytest.mark.parametrize("form", ["safetensors", "dcp"])
def test_an_earlier_export_stays_unless_it_may_be_replaced(export, tmp_path, form):
    def found():
        return kit.of_dcp(tmp_path / "out")["model"] if form == "dcp" else kit.of_safetensors(tmp_path / "out")

    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "tokenizer.json").write_text("mine")
    first, second = linear(600, 600), linear()
    export([first], "--format", form)
    assert "--overwrite" in export([second], "--format", form, code=64)["error"]
    assert found() == as_bits(dict(first.roots[0].state_dict()))
    export([second], "--format", form, "--overwrite")
    assert found() == as_bits(dict(second.roots[0].state_dict()))
    assert len(list((tmp_path / "out").iterdir())) == 2 + (form == "dcp")
    assert (tmp_path / "out" / "tokenizer.json").read_text() == "mine"
    export([second], "--format", form, "--overwrite", to="out/tokenizer.json", code=64)


@pytest.mark.parametrize("form", ["safetensors", "dcp"])
def test_a_write_that_fails_leaves_the_earlier_export(export, tmp_path, form):
    export([linear(100, 100)], "--format", form)
    before = {path: path.is_file() and path.read_bytes() for path in tmp_path.rglob("*")}
    limits, handler = resource.getrlimit(resource.RLIMIT_FSIZE), signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (20_000, limits[1]))
    try:
        lmres("export", tmp_path / "ck", "--to", tmp_path / "out", "--format", form, "--overwrite", code=75)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, handler)
    assert {path: path.is_file() and path.read_bytes() for path in tmp_path.rglob("*")} == before


@pytest.mark.parametrize("name", stored.NAMES)
def test_the_files_of_each_release_are_exported(tmp_path, name):
    files = stored.unpack(name, tmp_path)
    for kind, prefix, wrapper in (("durable", "linear.", "module."), ("enabled", "", ""))[: 1 + (name != "f634b89")]:
        tensors = read(*stored.parts(stored.newest(files / kind))).tensors
        names = [f"{prefix}weight", *[f"{prefix}bias"] * bool(prefix)]
        model = as_bits({each: tensors[f"r0.p.{wrapper}{each}"] for each in names})
        assert lmres("verify", files / kind)["ok"]
        notes = lmres("export", files / kind, "--to", tmp_path / f"{kind}.safetensors")["notes"]
        assert any("0.5.0" in note for note in notes) == (name in ("f634b89", "c543680", "format-2", "format-3"))
        assert kit.of_safetensors(tmp_path / f"{kind}.safetensors") == model
        lmres("export", files / kind, "--to", tmp_path / kind, "--format", "dcp")
        found = kit.of_dcp(tmp_path / kind)
        assert found["model"] == model
        assert found["optimizer"]["param_groups"][0]["params"] == names
        assert found["optimizer"]["state"][names[0]] == as_bits({"momentum_buffer": tensors["o0.g0.0.momentum_buffer"]})
