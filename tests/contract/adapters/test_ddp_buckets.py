"""A new DDP module gets the order of another one's buckets without a step. All tests share four gloo processes."""

import json
import os
import subprocess
import sys
from typing import Any

import pytest

from tests.contract.adapters.ddp_bucket_group import SIZES, WORLD


@pytest.fixture(scope="module")
def found(tmp_path_factory: pytest.TempPathFactory) -> list[dict[str, Any]]:
    folder = tmp_path_factory.mktemp("buckets")
    command = [sys.executable, "-m", "tests.contract.adapters.ddp_bucket_group", str(folder)]
    with (folder / "errors").open("w") as errors:
        env = {**os.environ, "GLOO_SOCKET_IFNAME": "lo"}
        started = [subprocess.Popen([*command, str(rank)], stderr=errors, env=env) for rank in range(WORLD)]
    try:
        codes = [process.wait(timeout=200) for process in started]
    finally:
        for process in started:
            process.kill()
    assert codes == [0] * WORLD, (folder / "errors").read_text()[-6000:]
    return [json.loads((folder / f"found-{rank}").read_text()) for rank in range(WORLD)]


@pytest.mark.parametrize(("case", "size"), [(case, size) for size, cases in SIZES.items() for case in cases])
def test_new_modules_continue_bit_for_bit(case: str, size: int, found: list[dict[str, Any]]) -> None:
    for one in (each[f"{case} {size}"] for each in found[:size]):
        assert one["undisturbed"], "reading an order changes nothing"
        rebuilt, coming = one["rebuilt"], one["coming"]
        assert rebuilt["steps"] == rebuilt["expected"], "the same parameters, by the same number of collectives"
        assert [digest for digest, _ in coming["steps"]] == [digest for digest, _ in coming["expected"]]
        assert (rebuilt["calls"], rebuilt["collectives"], coming["calls"]) == ([], 0, [])
        assert rebuilt["has_order"] and coming["has_order"]


@pytest.mark.parametrize("case", ["plain 3", "plain 4", "static 3", "unused view 3"])
def test_the_bits_differ_without_it(case: str, found: list[dict[str, Any]]) -> None:
    without = found[0][case]["without"]
    assert without["steps"][-1][0] != without["expected"][-1][0]


def test_an_order_is_first_coming_and_then_known(found: list[dict[str, Any]]) -> None:
    neither, coming, known = [False, False], [False, True], [True, False]
    assert found[0]["plain 3"]["known"] == [coming, known, known, known, known]
    assert found[0]["static 3"]["known"] == [neither, coming, known, known, known]
    assert found[0]["unused view 3"]["known"] == [neither] * 5


def test_the_order_of_another_module_is_refused(found: list[dict[str, Any]]) -> None:
    assert "does not fit a module with 10 parameters" in found[0]["refusal"]
