"""torchrun's ``--shutdown-timeout``, read while torchrun's own code is on the stack."""

import pytest
from torch.distributed import run as torchrun
from torch.distributed.launcher import api

from lmres.errors import ConfigError
from lmres.rendezvous.torch_agent import SHUTDOWN_TIMEOUT_VARIABLE, explicit_shutdown_timeout_s


class Found(Exception):
    """Ends torchrun where it would create the rendezvous handler."""


@pytest.mark.parametrize(
    ("option", "variable", "expected"),
    [(None, None, None), (30, None, 30), (0, None, 0), (None, "30", 30), (12, "40", 12), (30, "40", 30)],
)
def test_only_a_given_value_counts(
    monkeypatch: pytest.MonkeyPatch, option: int | None, variable: str | None, expected: int | None
) -> None:
    if option is not None and not hasattr(api.LaunchConfig, "shutdown_timeout"):
        pytest.skip("this version of torch has no --shutdown-timeout")

    def handler(_: object) -> None:
        raise Found(explicit_shutdown_timeout_s())

    monkeypatch.setattr(api.rdzv_registry, "get_rendezvous_handler", handler)
    monkeypatch.setenv("TORCHELASTIC_SIGNALS_TO_HANDLE", "SIGTERM")  # torchrun sets it
    monkeypatch.delenv(SHUTDOWN_TIMEOUT_VARIABLE, raising=False)
    if variable is not None:
        monkeypatch.setenv(SHUTDOWN_TIMEOUT_VARIABLE, variable)
    with pytest.raises(Found) as found:
        torchrun.run(torchrun.parse_args([*([] if option is None else [f"--shutdown-timeout={option}"]), "train.py"]))
    assert found.value.args == (expected,)


@pytest.mark.parametrize("text", ["soon", "-1"])
def test_a_bad_variable_is_named(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setenv(SHUTDOWN_TIMEOUT_VARIABLE, text)
    with pytest.raises(ConfigError, match=SHUTDOWN_TIMEOUT_VARIABLE):
        explicit_shutdown_timeout_s()
