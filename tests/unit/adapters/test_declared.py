"""What is stored of a registered data loader."""

import pytest

from lmres.adapters.declared.loaders import without_stale_position


@pytest.mark.parametrize(("drawn", "stored"), [(0, 0), (4, 11)])
def test_a_pass_that_has_not_begun_drops_the_samplers_count_of_the_last_epoch(drawn, stored):
    def torchdata_state(count):
        return {"_snapshot": {"_sampler_iter_state": {"samples_yielded": drawn, "sampler_state": {"yielded": count}}}}

    live = torchdata_state(11)
    assert without_stale_position(live) == torchdata_state(stored)
    assert live == torchdata_state(11)
