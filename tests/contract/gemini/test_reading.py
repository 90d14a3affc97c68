"""Boxes of stored tensors are read from real files, and no wrong byte passes the check of the digests."""

import itertools

import pytest
import torch
from torch import nn

from lmres.adapters.capture.shards import box_of, full_box, overlap, relative_index
from lmres.adapters.capture.state import TrainingState
from lmres.adapters.capture.stored import StoredStep
from lmres.errors import CaptureError, StateError
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.gemini.reading import CheckedReader, CheckpointSource
from tests.contract.export import export_kit as kit

pytestmark = pytest.mark.default

KEY = SnapshotKey(5, 1)


def spec(shape, placements, mesh, coordinate):
    return {"shape": list(shape), "placements": placements, "mesh": mesh, "coordinate": list(coordinate)}


def chunk(tensor, count, at, dim=0):
    return [*tensor.chunk(count, dim), *[tensor.narrow(dim, 0, 0)] * count][at]


@pytest.mark.parametrize("rows", [1, 2, 7, 12])
def test_the_box_of_a_shard_is_its_chunk(rows):
    whole = torch.arange(rows * 5).view(rows, 5)
    for a, b in itertools.product(range(3), range(2)):
        for placements, expected in (
            (["S(0)", "R"], chunk(whole, 3, a)),
            (["S(1)", "S(0)"], chunk(chunk(whole, 3, a, 1), 2, b)),
            (["S(0)", "S(0)"], chunk(chunk(whole, 3, a), 2, b)),
            (["_S(0, 2)", "S(0)"], chunk(chunk(whole, 2, b), 3, a)),
        ):
            box = box_of(spec(whole.shape, placements, [3, 2], (a, b)))
            assert torch.equal(whole[relative_index(box, full_box(whole.shape))], expected), placements
    assert box_of(spec(whole.shape, ["S(0)"], [3], ())) is None
    for placement in ("P(sum)", "_S(0, 2)"):
        with pytest.raises(CaptureError):
            box_of(spec(whole.shape, [placement], [3], (0,)))


@pytest.mark.parametrize("dim", [0, 1])
def test_any_box_is_joined_from_the_shards(tmp_path, dim):
    whole = torch.randn(7, 2).bfloat16()
    for rank in range(3):
        state = TrainingState(roots=(nn.ParameterList([chunk(whole, 3, rank, dim).contiguous()]),))
        kit.save(tmp_path, state, rank=rank, ranks=3, specs={"r0.p.0": spec(whole.shape, [f"S({dim})"], [3], [rank])})
    stored = StoredStep(CheckpointSource(tmp_path, "run", KEY))
    for start, stop, column in itertools.product(range(8), range(8), range(3)):
        box = overlap((range(start, max(start, stop)), range(column, 2)), full_box(whole.shape))
        assert torch.equal(stored.read("r0.p.0", box), whole[start:stop, column:])
    stored.finish()
    with pytest.raises(CaptureError):
        stored.read("r0.p.0", ranks=[0, 2])


class Flaky(CheckpointSource):
    """Gets one byte wrong in one read, as a vault does that reuses its memory."""

    wrong = reads = 0

    def read(self, rank, part, offset, into):
        super().read(rank, part, offset, into)
        self.reads += 1
        into[0] ^= self.reads == self.wrong


@pytest.mark.parametrize("offsets", [(0, 100, 2_000_000), (2_000_000, 1_048_570, 0, 0)], ids=["in order", "backwards"])
def test_a_byte_that_is_wrong_once_is_found(tmp_path, offsets):
    state = TrainingState(roots=(nn.Linear(1000, 600),))
    kit.save(tmp_path, state, ranks=2)
    kit.save(tmp_path, state, rank=1, ranks=2, has=("own",))

    def reads(wrong):
        source = Flaky(tmp_path, "run", KEY)
        source.wrong, reader = wrong, CheckedReader(source)
        for offset in offsets:
            reader.read(1, "shared", offset, memoryview(bytearray(100)))
        reader.finish()
        return source.reads

    for wrong in range(reads(0)):
        with pytest.raises(StateError):
            reads(wrong + 1)
    with pytest.raises(StateError):
        CheckpointSource(tmp_path, "run", KEY).snapshot_info(2)
