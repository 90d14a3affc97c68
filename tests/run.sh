#!/usr/bin/env bash
# Checks and changes nothing: formatting, lint, types, import rules, the site, then the tests. All of them run, also
# after one has failed; the exit status is 0 only if all passed. Needs Python 3.10 or newer and pip.
#
#   bash tests/run.sh --quick                  the part quick: unit, golden and property tests, 100 seeds
#   bash tests/run.sh                          the parts quick, contracts and guarantees
#   bash tests/run.sh --all                    every part. After an interruption or a failure the same command goes on
#                                              with what has not passed, as long as no file has changed
#   bash tests/run.sh --all slurm browser      these parts; formatting, lint and so on belong to quick
#   bash tests/run.sh --parts                  lists the parts (tests/parts.py)
#   bash tests/run.sh tests/unit -k policy     formatting, lint and so on, then pytest with just these arguments
#
# JOBS is the number of tests that run at a time (default 2); give each a core. Tests of detection run last, one at a
# time. At the end stand a table of the parts, and a line that counts all tests. A test whose program is missing is
# skipped and names the package; as root, .ci/run takes the same arguments and installs these first. Other training
# frameworks get environments of their own inside the first one (tests/environments.py has those of the parts matrix and
# current_frameworks). REPORTS names a folder that gets the results as JUnit files.
# PYTHON and VENV: see examples/setup_venv.sh. tests/fix.sh repairs formatting, lint and generated tables.
set -uo pipefail
trap 'exit 130' INT

if [[ ${1:-} == -h || ${1:-} == --help ]]; then
    sed -n '2,/^set /{/^#/s/^# \{0,1\}//p}' "${BASH_SOURCE[0]}"
    exit 0
fi
# shellcheck source=examples/setup_venv.sh
source "$(dirname "${BASH_SOURCE[0]}")/../examples/setup_venv.sh"
cd "$ROOT" || exit 1
setup_venv dev || exit 1

export OMP_NUM_THREADS=1
unset XDG_RUNTIME_DIR # state folders of runs then lie in the temporary folder, like all that tests write
unset PYTHONDONTWRITEBYTECODE # hundreds of processes would compile the package again
failed=()

check() { # NAME COMMAND...
    local name=$1 start=$SECONDS status
    shift
    printf '\n== %s: %s\n' "$name" "${*#"$VENV"/bin/}"
    "$@"
    status=$?
    if ((status)); then
        failed+=("$name")
    fi
    printf '== %s: %s, %d s\n' "$name" "$( ((status)) && printf 'FAILED (%d)' "$status" || printf ok)" $((SECONDS - start))
}

# shellcheck disable=SC2317 # check calls it
install_on_top() { # NAME BELOW: an environment for tests/NAME.txt and any NAME_alone.txt, which sees the one below
    local folder=$VENV/$1 purelib
    local lists=("$ROOT/tests/$1.txt")
    [[ ! -e $ROOT/tests/$1_alone.txt ]] || lists+=("$ROOT/tests/$1_alone.txt")
    cat "${lists[@]}" | cmp -s - "$folder/installed.txt" && return
    "$VENV/bin/python" -m venv --clear --without-pip "$folder" || return 1
    purelib='import sysconfig; print(sysconfig.get_path("purelib"))'
    printf 'import site; site.addsitedir("%s")\n' "$("$2/bin/python" -c "$purelib")" \
        >"$("$folder/bin/python" -c "$purelib")/first.pth"
    local install=("$VENV/bin/python" -m pip --python "$folder/bin/python" install -qq --no-input --no-cache-dir
        --no-compile --disable-pip-version-check)
    "${install[@]}" -c "$ROOT/constraints.txt" -r "${lists[0]}" || return 1
    ((${#lists[@]} == 1)) || "${install[@]}" --no-deps -r "${lists[1]}" || return 1
    cat "${lists[@]}" >"$folder/installed.txt"
}

has() { # PART: whether it is to be run
    [[ " ${parts[*]} " == *" $1 "* ]]
}

check_source() {
    check "ruff format" "$VENV/bin/ruff" format --check .
    check "ruff check" "$VENV/bin/ruff" check .
    check "mypy" "$VENV/bin/mypy"
    check "lint-imports" "$VENV/bin/lint-imports" --no-logo
}

# shellcheck disable=SC2317 # check calls it
run_tests() { # MARKERS PROCESSES: those tests of the parts that have these markers; there may be none
    local any=${parts[*]} status
    # An idle process takes over tests from the others, so all end at about the same time.
    LMRES_TESTS_JOURNAL=$journal "${pytest[@]}" -m "(${any// / or }) and $1" -n "$2" --dist worksteal \
        -o "python_files=test_*.py every_mode.py" --durations=10 --junitxml="$reports/${1// /-}.xml"
    status=$?
    return $((status == 5 ? 0 : status))
}

tell_failed() {
    if ((${#failed[@]})); then
        printf '\nFAILED:%s\n' "$(printf ' [%s]' "${failed[@]}")"
    fi
}

# -v undoes the -q of pyproject.toml: one line a file instead of bare dots. -r names what failed and what was skipped.
pytest=("$VENV/bin/python" -m pytest -v --no-header -rfEs)

known=$("$VENV/bin/python" -m tests.parts) || exit 1
case ${1:-} in
"") parts=(quick contracts guarantees) ;;
--quick)
    if (($# > 1)); then
        printf 'found "%s" after --quick, expected nothing; for arguments of pytest use: -m quick %s\n' "$2" "${*:2}" >&2
        exit 64
    fi
    parts=(quick)
    ;;
--all)
    mapfile -t parts < <(cut -d ' ' -f 1 <<<"$known")
    for part in "${@:2}"; do
        if [[ $part == *" "* ]] || ! has "$part"; then
            printf 'found "%s" after --all, expected any of these parts:\n%s\n' "$part" "$known" >&2
            exit 64
        fi
    done
    (($# == 1)) || parts=("${@:2}")
    ;;
--parts)
    printf '%s\n' "$known"
    exit 0
    ;;
*)
    check_source
    tell_failed
    printf '\n== pytest: %s\n' "$*"
    "${pytest[@]}" "$@"
    status=$?
    exit $((status ? status : ${#failed[@]} > 0))
    ;;
esac

reports=$(mktemp -d "${TMPDIR:-/tmp}/lmres-tests-XXXXXX") || exit 1
trap 'rm -rf "$reports"' EXIT
journal=$reports/journal
if [[ ${1:-} == --all ]]; then
    tree=$(find lmres tests examples docs benchmarks ./*.* -type f -not -path '*/__pycache__/*' -print0 | sort -z |
        xargs -0 cat | cksum)
    journal=$VENV/journal-${tree%% *}-$(cksum <<<"${parts[*]}" | cut -d ' ' -f 1)
    [[ ! -e $journal ]] || printf 'Going on with an earlier check. To begin anew, remove %s\n' "$journal"
fi
if has quick; then
    check_source
    NO_MKDOCS_2_WARNING=1 check "site" "$VENV/bin/mkdocs" build --strict --site-dir "$reports/site"
fi
if has guarantees || has frameworks || has modes || has corpus; then
    check "frameworks" install_on_top frameworks "$VENV"
fi
if has guarantees; then
    check "torchao" install_on_top torchao "$VENV"
fi
if has corpus; then
    check "libraries" install_on_top libraries "$VENV/frameworks"
fi
if has seeds; then
    export LMRES_SIM_SEEDS=${LMRES_SIM_SEEDS:-2000}
fi
check "pytest" run_tests "not e2e and not alone" "${JOBS:-2}"
if [[ ${parts[*]} != quick ]]; then
    check "pytest e2e" run_tests "e2e and not alone" "${JOBS:-2}"
    check "pytest alone" run_tests alone 0
fi

if [[ -n ${REPORTS:-} ]]; then
    mkdir -p "$REPORTS" && cp "$reports"/*.xml "$REPORTS"
fi
tell_failed
printf '\n'
"$VENV/bin/python" -m tests.journal "$journal"
((${#failed[@]})) || rm -f "$journal"
exit $((${#failed[@]} > 0))
