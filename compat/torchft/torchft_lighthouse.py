"""``lmres lighthouse`` under torchft's name. It is outside the package ``torchft``, which imports torch."""

import sys

from lmres.cli.main import main as lmres


def main() -> int:
    return lmres(["lighthouse", *sys.argv[1:]])


if __name__ == "__main__":
    sys.exit(main())
