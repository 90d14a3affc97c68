#!/usr/bin/env bash
# Runs a check, and changes no source. The exit status is 0 only if all has passed. Needs Python 3.10 or newer and pip.
#
#   bash tests/run.sh                          about 6 minutes on two cores: ruff, mypy, import rules, the site, the
#                                              quick tests, stored formats, and a few stories with real agents and kills
#   bash tests/run.sh --release [PART...]      every test, or those of these parts, unless it has passed on this commit
#   bash tests/run.sh --soak MINUTES           cases drawn from a seed; prints how to repeat a failure
#   bash tests/run.sh --feature NAME...        all tests of these features
#   bash tests/run.sh --failed                 the tests that have failed and not passed since, also after an edit
#   bash tests/run.sh tests/unit -k policy     pytest with these arguments
#
#   --verdict        runs nothing, and says whether every test has passed on this commit
#   --since COMMIT   with --release or --verdict: the passes on COMMIT and on later commits count too
#   --features       lists the features
#   --parts          lists the parts, which group the tests by what they need
#   --coverage       says how much of each package the tests have run, in all processes
#
# A test whose program is missing names the package, and fails --release and --soak. As root, .ci/run takes the same
# arguments and installs these programs first.
# A check has one temporary folder. It removes the folder if all has passed, and otherwise names it.
#
# JOBS: the number of tests that run at a time (default 3). REPORTS: a folder for the results as JUnit files.
# LMRES_TESTS_SEED: the first seed of a soak (default: a new one).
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
