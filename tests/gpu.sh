#!/usr/bin/env bash
# Shows whether lmres works on this machine's GPUs, in a table that you can paste into a report. The exit status is 0 only
# if all parts worked. Needs an NVIDIA GPU, Linux, and a Python with PyTorch; no network, and nothing is installed.
#
# The part cases runs the end-to-end tests of the simulated device: kills, a GPU that hangs or is slow, both modes. Each
# rank takes a GPU, so most need two or more, and HSDP four. It takes at most 30 minutes, and all others together 15.
# The parts training and graph run the trials of lmres doctor --gpu. The part assumptions runs its checks of the
# behavior of CUDA, NCCL and torch that lmres relies on.
#
#   bash tests/gpu.sh                    all parts
#   bash tests/gpu.sh graph cases        only these
#   bash tests/gpu.sh --gb 1             another size of the training state than 1 and 20 GB
#   bash tests/gpu.sh --cpu              the same without a GPU, as far as it makes sense: tests this script
#   bash tests/gpu.sh --simulated        the parts that the simulated device can run
#   bash tests/gpu.sh --pack [DIR]       run this on a machine with network, if packages are missing on the one with the
#                                        GPU: fetches them into DIR (default .wheels in the clone, which git ignores).
#                                        Copy that folder along with the clone, and they are used from there.
#
# PYTHON: the interpreter (default: python3)
set -euo pipefail

if [[ ${1:-} == -h || ${1:-} == --help ]]; then
    sed -n '2,/^set /{/^#/s/^# \{0,1\}//p}' "${BASH_SOURCE[0]}"
    exit 0
fi
exec "${PYTHON:-python3}" "$(dirname "${BASH_SOURCE[0]}")/gpu/run.py" "$@"
