"""``lmres doctor --gpu`` on two simulated GPUs: ``python -m tests.gpu.simulated_doctor FOLDER [OPTION ...]``.

The package does not know the simulator. So this module points the trial at copies of its scripts that import the
simulator first. The variable PLANTED may hold code that each worker runs before the training script.
"""

import os
import sys
from pathlib import Path

from lmres.cli.doctor import gpu
from lmres.cli.main import main
from lmres.drill.gpu import trial

RANKS = 2
SMALL_WORKLOAD = trial.Workload(width=128, blocks=2, spin_cycles=20_000_000, kill_step=27, steps=34)
DEVICE_PACKAGES = Path(__file__).parents[1] / "device" / "site-packages"


def simulate_gpus(folder: Path, planted: str = "") -> None:
    """Make the trials of this process use the simulated device. ``folder`` gets the copies of the scripts."""
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(DEVICE_PACKAGES), os.environ.get("PYTHONPATH")]))
    trial.PROBE = _copy_with_prelude(trial.PROBE, folder, f"torch._C._cuda_getDeviceCount = lambda: {RANKS}")
    trial.ASSUMPTIONS_SCRIPT = _copy_with_prelude(trial.ASSUMPTIONS_SCRIPT, folder, "")
    trial.PROGRAM = _copy_with_prelude(trial.PROGRAM, folder, planted)


def _copy_with_prelude(script: Path, folder: Path, prelude: str) -> Path:
    copy = folder / script.name
    copy.write_text(f"import fakecuda, torch\n{prelude}\n{script.read_text()}")
    return copy


if __name__ == "__main__":
    simulate_gpus(Path(sys.argv[1]), os.environ.get("PLANTED", ""))
    gpu.WORKLOAD = SMALL_WORKLOAD
    sys.exit(main(["doctor", "--gpu", *sys.argv[2:]]))
