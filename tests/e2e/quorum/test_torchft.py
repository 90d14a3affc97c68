"""Programs for torchft, started as torchft's are: a lighthouse, and one plain torchrun for each replica."""

import pytest

from tests.e2e.kit.cluster import free_port
from tests.e2e.kit.frameworks import PYTHON
from tests.e2e.kit.running import PROGRAMS
from tests.e2e.kit.torchft import assert_torchtitan_heals, lighthouse, outlive_each_other


def test_replicas_without_a_lighthouse(tmp_path):
    endpoint = {"LMRES_QUORUM_ENDPOINT": f"127.0.0.1:{free_port()}"}
    outlive_each_other(tmp_path, endpoint, 1, PROGRAMS / "quorum_managed.py")


def test_the_first_replica_may_be_lost_too(tmp_path):
    program = tmp_path / "train.py"
    program.write_text((PROGRAMS / "quorum_managed.py").read_text().replace("lmres.quorum", "torchft"))
    with lighthouse() as variables:
        outlive_each_other(tmp_path, variables, 0, program)


@pytest.mark.parametrize("algorithm", ["hsdp", "diloco"])
def test_torchtitan_with_its_option_for_torchft(tmp_path, algorithm):
    assert_torchtitan_heals(tmp_path, algorithm, PYTHON)
