"""What ``-m torchtitan.train`` runs, but on the CPU. It takes the same arguments."""

import torchtitan_on_cpu  # noqa: F401 - before TorchTitan looks for an accelerator

# isort: split
from torchtitan.train import main

if __name__ == "__main__":
    main()
