#!/usr/bin/env bash
# Runs a check, and changes no source. The exit status is 0 only if all has passed. Needs Python 3.10 or newer and pip.
#
#   bash tests/run.sh                          at most 6 minutes on two cores: ruff, mypy, import rules, the site, the
#                                              quick tests, stored formats, and a few stories with real agents and kills
#   bash tests/run.sh --quick                  of these, only what starts no worker
#   bash tests/run.sh --feature NAME...        all tests of these features; with --full, only those of that check
#   bash tests/run.sh --full                   the release gate, at most 80 minutes: every guarantee, every test file,
#                                              each framework with a kill, and the wheel
#   bash tests/run.sh --each [PART...]         about three hours: one case of each test function that --full leaves out
#   bash tests/run.sh --all [PART...]          many hours: every test, or every test of these parts
#   bash tests/run.sh --failed                 the tests that have failed and not passed since, also after an edit
#   bash tests/run.sh tests/unit -k policy     pytest with these arguments
#
#   --features    lists the features, with their minutes
#   --parts       lists the parts, which group the tests by what they need
#   --shards      lists the arguments that divide --all into shards of less than an hour
#   --shard I/N   with --full, --each or --all: runs shard I of N. The shards together run each test once
#   --continue    leaves out what has passed since the same check began last, also after an edit
#   --renew       writes the seconds of the tests that have passed to tests/seconds.txt. With arguments of pytest,
#                 three copies of each test run at once, which is the load of a check
#   --coverage    says how much of each package the tests have run, in all processes
#
# tests/seconds.txt says which check runs a test. The tests are not shuffled. A test whose program is missing is
# skipped and names the package; as root, .ci/run takes the same arguments and installs these first.
# A check has one temporary folder. It removes the folder if all has passed, and otherwise names it.
#
# JOBS: the number of tests that run at a time (default 3). REPORTS: a folder for the results as JUnit files.
# PYTHON and VENV: see examples/setup_venv.sh. tests/fix.sh repairs formatting, lint and generated tables.
set -euo pipefail

if [[ ${1:-} == -h || ${1:-} == --help ]]; then
    sed -n '2,/^set /{/^#/s/^# \{0,1\}//p}' "${BASH_SOURCE[0]}"
    exit 0
fi
# shellcheck source=examples/setup_venv.sh
source "$(dirname "${BASH_SOURCE[0]}")/../examples/setup_venv.sh"
cd "$ROOT"
setup_venv dev

export OMP_NUM_THREADS=1
for programs in "${XDG_CACHE_HOME:-${HOME:-/tmp}/.cache}"/lmres-tests/*/bin; do # installed by .ci/run
    [[ ! -d $programs ]] || PATH=$PATH:$programs
done
unset XDG_RUNTIME_DIR # state folders of runs then lie in the temporary folder, like all that tests write
unset PYTHONDONTWRITEBYTECODE # hundreds of processes would compile the package again
exec "$VENV/bin/python" -m tests.check "$@"
