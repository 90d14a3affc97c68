"""The part of a check in pairs that needs GPUs."""

from tests.device import kit

TWO_HOSTS = """
import os, socket
from lmres.scout.health.probes import pair_process

rank = int(os.environ["RANK"])
pair_process.GPU_TILES, pair_process.COLLECTIVE_BYTES[True] = 2, 1024
assert pair_process.check_matmul(2) == {"devices": 2}
meeting = dist.TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"]))
if rank == 0:
    listener = socket.create_server(("127.0.0.1", 0))
    meeting.set("port", str(listener.getsockname()[1]))
channel = listener.accept()[0] if rank == 0 else socket.create_connection(("127.0.0.1", int(meeting.get("port"))))
relay = pair_process._RelayStore(channel)
print(sorted(pair_process.check_all_reduce(relay, rank, 2)), len(fakecuda.nccl.communicator.backends), flush=True)
meeting.set(f"done {rank}", "")
meeting.wait([f"done {1 - rank}"])
os._exit(0)
"""


def test_the_product_and_the_collective_run_on_the_device() -> None:
    ranks = kit.run_ranks(TWO_HOSTS, 2, env={"FAKECUDA_DEVICES": "2"})
    assert [rank.stdout.strip() for rank in ranks] == ["['seconds'] 2"] * 2
