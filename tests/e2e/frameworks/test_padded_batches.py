"""Frameworks train on padded batches, so their ranks meet new shapes at other steps."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.contract.resume_kit import Nursery, Trial
from tests.e2e.kit.frameworks import TORCHRUN, nursery_with


@pytest.fixture(scope="module")
def nursery() -> Iterator[Nursery]:
    with nursery_with(["transformers.trainer", "transformers.models.llama.modeling_llama", "deepspeed"]) as found:
        yield found


def test_a_small_llama(nursery: Nursery, tmp_path: Path) -> None:
    trial = Trial(nursery, tmp_path, "padded_trainer.py", "--trainer", ranks=2, env=TORCHRUN)
    clean = trial.clean()
    trial.recorded(17)
    resumed = trial.resumed(17)
    assert resumed.codes == [0, 0], (resumed.noted("failure"), resumed.err)
    assert len(resumed.noted("restored")) == 2
    assert resumed.last_words == clean.last_words
