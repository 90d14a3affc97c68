"""The parts of ``lmres.quorum`` that need no agents, with tensors of the device."""

from tests.device import kit
from tests.e2e.kit.cluster import free_port

PROGRAM = """
import os, sys
from lmres import quorum

rank = int(os.environ["RANK"])
torch.cuda.set_device(rank)
pg = quorum.ProcessGroupNCCL()
for prefix in ("first", "second"):
    pg.configure(f"127.0.0.1:{os.environ['MASTER_PORT']}/{prefix}", str(rank), rank, 2)
    total, both = torch.full((3,), rank + 1.0, device="cuda"), torch.zeros(2, 3, device="cuda")
    gathering = pg.allgather([list(both)], [total * 2])
    pg.allreduce([total]).wait()
    gathering.wait()
    assert (total.tolist(), both[:, 0].tolist()) == ([3.0] * 3, [2.0, 4.0])
pg.shutdown()

os.environ["LMRES_QUORUM_ENDPOINT"] = sys.argv[1]
manager = quorum.Manager(None, print, dict, 2, rank=0, world_size=1, replica_id=str(rank))
manager.start_quorum()
mean = torch.linspace(-1, 1, 1000, device="cuda") * (1 + 2 * rank)
manager.allreduce(mean, should_quantize=True).wait()
assert 0 < (mean.cpu() - torch.linspace(-2, 2, 1000)).abs().max() < 0.02
assert manager.should_commit()
model = torch.nn.ParameterList([torch.full((3,), rank + 1.0, device=device) for device in ("cuda", "cpu")])
quorum.LocalSGD(manager, model, None, 1).sync()
assert [parameter.tolist() for parameter in model] == [[1.5] * 3] * 2
manager.shutdown()
print("done")
"""

HEAL = """
import os
from lmres.quorum.collectives import chunks, transport
from lmres.quorum.collectives.gloo import GlooGroup

rank = int(os.environ["RANK"])
torch.cuda.set_device(rank)
chunks.SMALL_TENSOR_BYTES, chunks.MAX_CHUNK_BYTES = 256, 1024
group = GlooGroup(torch.distributed.TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"])), rank, 2)
places = [(5000, "cuda"), (3, "cpu"), (700, "cpu"), *[(50, "cuda")] * 20, (900, "cuda")]
state = [torch.arange(size, device=device) * 2 + index for index, (size, device) in enumerate(places)]
if rank:
    assert [each.tolist() for each in transport.receive(group, 0)] == [each.tolist() for each in state]
else:
    transport.send(group, 1, state)
    on_gpu = chunks.group_into_chunks(transport.pack(state[0]).pieces)
    buffers = {(each.data_ptr(), each.is_pinned()) for each in list(chunks.on_host(on_gpu))}
    assert [is_pinned for _, is_pinned in buffers] == [True, True]
print("done")
"""


def test_a_state_on_the_device_is_sent_through_two_pinned_buffers() -> None:
    assert [rank.stdout.split()[-1] for rank in kit.run_ranks(HEAL, 2)] == ["done"] * 2


def test_a_group_of_nccl_and_a_quantized_mean() -> None:
    ranks = kit.run_ranks(PROGRAM, 2, f"127.0.0.1:{free_port()}")
    warning = "failed to initialize NCCL"
    assert [(rank.stdout.split()[-1], warning in rank.stderr) for rank in ranks] == [("done", False)] * 2
