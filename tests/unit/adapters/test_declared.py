"""What ``workers.resume: declared`` stores of a data source."""

from types import SimpleNamespace

import pytest

from lmres.adapters.declared.batch_start import _CopiedState


@pytest.mark.parametrize(("drawn", "stored"), [(0, 0), (4, 11)])
def test_a_pass_that_has_not_begun_drops_the_samplers_count_of_the_last_epoch(drawn, stored):
    def torchdata_state(count):
        return {"_snapshot": {"_sampler_iter_state": {"samples_yielded": drawn, "sampler_state": {"yielded": count}}}}

    live = torchdata_state(11)
    assert _CopiedState(SimpleNamespace(state_dict=lambda: live)).state_dict() == torchdata_state(stored)
    assert live == torchdata_state(11)
