"""Tell whether a hang stems from ranks whose snapshots are at different batches, which no restart can cure."""

from collections import defaultdict
from collections.abc import Iterable

from lmres.scout.hangs.report import HangReport
from lmres.scout.hangs.wait_graph import rank_ranges

_MAX_GROUPS = 3


def describe_different_batches(reports: Iterable[HangReport]) -> str:
    """Return a clause for the diagnosis, or an empty string. Only loaders of the same length are compared."""
    ranks: dict[int, dict[int, list[int]]] = defaultdict(lambda: defaultdict(list))
    for worker in (worker for report in reports for worker in report.workers if worker.pass_length):
        ranks[worker.pass_length][worker.restored_batch].append(worker.rank)
    for length, by_batch in ranks.items():
        if len(by_batch) > 1:
            places = (
                f"{'rank' if len(each) == 1 else 'ranks'} {rank_ranges(each)} at {batch}"
                for batch, each in sorted(by_batch.items())[:_MAX_GROUPS]
            )
            return (
                f"; the ranks are at different batches in the snapshot ({', '.join(places)} of {length}), so roll back"
                " to a step before one skipped a batch, with 'lmres rollback'"
            )
    return ""
