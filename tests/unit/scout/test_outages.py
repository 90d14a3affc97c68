"""Which exceptions show an outage outside of the run."""

import urllib.error

import pytest

from lmres.adapters.bootstrap.crash import _append_outage_cause
from lmres.scout.evidence import classify_exception, is_outage

OUTSIDE = [
    "urllib.error.HTTPError: HTTP Error 503: Service Unavailable",
    "urllib.error.URLError: <urlopen error [Errno -3] Temporary failure in name resolution>",
    "requests.exceptions.HTTPError: 429 Client Error: Too Many Requests for url: http://data/7",
    "requests.exceptions.ReadTimeout: HTTPConnectionPool(host='data', port=80): Read timed out.",
    "httpx.HTTPStatusError: Server error '500 Internal Server Error' for url 'http://data/7'",
    "botocore.exceptions.ClientError: An error occurred (SlowDown) when calling the GetObject operation",
    "botocore.exceptions.EndpointConnectionError: Could not connect to the endpoint URL",
    "ConnectionResetError: [Errno 104] Connection reset by peer",
    "OSError: [Errno 116] Stale file handle: '/data/shard7'",
    "OSError: [Errno 5] Input/output error",
    "TimeoutError: timed out",
    "RuntimeError: the server has answered with status 502",
    "RuntimeError: [enforce fail at inline_container.cc:668] . unexpected pos 704 vs 598",
    "safetensors_rust.SafetensorError: Error while serializing: I/O error: No space left on device (os error 28)",
    "torch.distributed.checkpoint.api.CheckpointException: rank 0: OSError: [Errno 122] Disk quota exceeded",
]
OWN = [
    "urllib.error.HTTPError: HTTP Error 404: Not Found",
    "FileNotFoundError: [Errno 2] No such file or directory: '/data/shard503'",
    "ValueError: sample 503 has no label",
    "RuntimeError: unable to write to file </torch_17_4711_0>: No space left on device (28)",
    "BrokenPipeError: [Errno 32] Broken pipe",
    "RuntimeError: Connection closed by peer [10.0.0.1]:5000",
    "torch.distributed.DistNetworkError: [Errno 111] Connection refused",
]


@pytest.mark.parametrize("line", [*OUTSIDE, *OWN])
def test_the_text_decides(line):
    assert is_outage(*line.split(": ", 1)) == (line in OUTSIDE)


def test_the_pipe_to_a_dead_loader_is_no_server():
    lines = ['  File "/usr/lib/python3.11/multiprocessing/connection.py", line 395, in _recv']
    assert not is_outage("ConnectionResetError", "[Errno 104] Connection reset by peer", lines)


def test_an_outage_is_found_below_an_error_of_the_program():
    error = RuntimeError("shard 7 cannot be read")
    error.__cause__ = urllib.error.HTTPError("http://data/7", 503, "", None, None)
    assert is_outage("RuntimeError", _append_outage_cause(str(error), error))


@pytest.mark.parametrize(
    "message",
    [
        "DeepEP error: timeout (dispatch CPU)",
        "CUDASymmetricMemory::barrier: rank 1 failed to receive signal from rank 0 on channel 0 after 50 microseconds",
    ],
)
def test_a_timeout_outside_nccl_is_an_error_about_a_peer(message):
    assert classify_exception(type_name="RuntimeError", message=message).weight == "secondary"
