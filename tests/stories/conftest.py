"""The fixture that runs a story on the CPU, and on the simulated GPU under a drawn seed."""

import pytest

from tests.device.needs import why_no_device
from tests.support import drawn


@pytest.fixture(params=["cpu", pytest.param(f"gpu{drawn.SEED or 1}", marks=[pytest.mark.drawn, pytest.mark.slow])])
def each_device(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Set ``FAKECUDA_SEED``, with which ``story.launcher`` ports the program to the simulated GPU."""
    if request.param == "cpu":
        return
    if reason := why_no_device():
        pytest.skip(reason)
    monkeypatch.setenv("FAKECUDA_SEED", request.param.removeprefix("gpu"))
