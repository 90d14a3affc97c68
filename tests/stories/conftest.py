"""The fixture that runs a story on the CPU, and on the simulated GPU under three seeds."""

import pytest

from tests.device.needs import why_no_device


@pytest.fixture(params=["cpu", "gpu1", "gpu2", "gpu3"])
def each_device(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Set ``FAKECUDA_SEED``, with which ``story.launcher`` ports the program to the simulated GPU."""
    if request.param == "cpu":
        return
    if reason := why_no_device():
        pytest.skip(reason)
    monkeypatch.setenv("FAKECUDA_SEED", request.param.removeprefix("gpu"))
