"""The assumptions about the hardware that ``lmres doctor --gpu`` checks, with a row for each."""

import sys

from lmres.cli.doctor.gpu import DEFAULT_TIMEOUT_S
from lmres.drill.cluster import exit_on_signals
from lmres.drill.gpu.assumptions.table import ASSUMPTIONS
from lmres.drill.gpu.trial import check_assumptions
from tests.gpu.part import count_gpus, options, row
from tests.gpu.simulated_doctor import simulate_gpus

NOT_SIMULATED = (
    "signal_handler_runs_after_blocked_launch",
    "overwritten_graph_output_raises",
    "cudnn_benchmark_outputs_are_near",
    "abort_after_network_error_blames_no_reporter",
)


def main() -> int:
    exit_on_signals()
    given = options()
    names = list(ASSUMPTIONS)
    if given.simulated:
        simulate_gpus(given.folder)
        for name in NOT_SIMULATED:
            names.remove(name)
            row(name, "needs a real GPU")
    results = check_assumptions(given.folder, count_gpus(given), names, DEFAULT_TIMEOUT_S)
    for result in results:
        prefix = {"holds": "yes", "broken": "FAILED: ", "unchecked": ""}[result.status]
        row(result.name, prefix + result.detail)
    return int(any(result.status == "broken" for result in results))


if __name__ == "__main__":
    sys.exit(main())
