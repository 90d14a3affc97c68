"""The backoff after failed captures."""

from unittest.mock import Mock

import pytest

from lmres.adapters.steps.limits import TookTooLong
from lmres.adapters.steps.retry import CaptureRetry


@pytest.mark.parametrize(("error", "first_s"), [(MemoryError(), 2), (TookTooLong(30), 30)])
def test_the_delay_doubles_up_to_a_limit_and_each_series_is_reported_once(error, first_s):
    report = Mock()
    now_s = 0
    retry = CaptureRetry(report, lambda: now_s)
    for series in (1, 2):
        for factor in (1, 2, 4, 8, 16, 32, 64, 128, 128):
            retry.record_failure(error)
            now_s += first_s * factor - 1
            assert not retry.resume_if_due()
            now_s += 1
            assert retry.resume_if_due()
        retry.record_success()
        assert report.report_protection_off.call_count == series
