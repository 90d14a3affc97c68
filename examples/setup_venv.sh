# shellcheck shell=bash
# Sets up the virtual environment that tests/run.sh, tests/fix.sh and examples/quickstart.sh share. They source this.
#
#   setup_venv runtime     installs lmres (editable) and the packages that it needs, also to watch a run
#   setup_venv dev         the same, and the test and development tools
#
# Needs Python 3.10 or newer with pip, and a package index on the first call. Versions come from constraints.txt.
# A suitable environment is reused; otherwise a new one is created.
#
#   VENV      folder of the environment (default: .venv in the clone)
#   PYTHON    interpreter for the environment (default: python3, or the first python3.x that is new enough)

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd -P)
VENV=${VENV:-$ROOT/.venv}
[[ $VENV == /* ]] || VENV=$PWD/$VENV
STAMP=$VENV/lmres-setup.txt

# Keep modules of other projects off the path of the environment.
unset PYTHONPATH PYTHONHOME

_say() { printf '%s\n' "$*" >&2; }

_python_version() { # prints MAJOR.MINOR.MICRO; fails if the interpreter does not run or is older than 3.10
    "$1" -c 'import sys; print("%d.%d.%d" % sys.version_info[:3]); sys.exit(sys.version_info < (3, 10))' 2>/dev/null
}

_find_python() {
    local candidate
    for candidate in ${PYTHON:+"$PYTHON"} python3 python3.13 python3.12 python3.11 python3.10 python; do
        if _python_version "$candidate" >/dev/null; then
            printf '%s\n' "$candidate"
            return
        fi
        if [[ -n ${PYTHON:-} ]]; then
            _say "PYTHON=$PYTHON is not Python 3.10 or newer"
            return 1
        fi
    done
    _say "Python 3.10 or newer not found; give its path: PYTHON=/path/to/python3 $0"
    return 1
}

# The inputs of an environment. If the folder, the clone or the versions change, the environment is outdated.
_inputs() {
    local sources=("$ROOT"/{constraints.txt,pyproject.toml,setup.py,lmres/adapters/bootstrap/lmres.pth})
    printf 'venv %s\nroot %s\npins %s\nhas %s\n' "$VENV" "$ROOT" "$(cat "${sources[@]}" | cksum)" "$1"
}

_venv_runs() {
    local version
    version=$(_python_version "$VENV/bin/python") || return 1
    # An environment that was moved still runs, but its scripts name the old folder.
    grep -qsx "venv $VENV" "$STAMP" || [[ ! -e $STAMP ]] || return 1
    [[ -z ${PYTHON:-} || $version == "$(_python_version "$PYTHON")" ]]
}

_make_venv() {
    local python
    python=$(_find_python) || return 1
    # Only the clone's own .venv, or an environment that this script has made, may be replaced.
    if [[ $VENV != "$ROOT/.venv" && ! -e $STAMP && -n $(ls -A "$VENV" 2>/dev/null) ]]; then
        _say "$VENV is not suitable, and was not created by this script: remove it, or choose another folder with VENV"
        return 1
    fi
    _say "setting up $VENV with Python $(_python_version "$python") (only once; takes a minute or two)"
    if "$python" -m venv --clear "$VENV" >/dev/null 2>&1; then
        return 0
    fi
    # Some systems ship Python without ensurepip. Then the system's pip installs pip in the environment.
    if "$python" -m venv --clear --without-pip "$VENV" &&
        "$python" -m pip --python "$VENV/bin/python" install -qq --no-cache-dir pip; then
        return 0
    fi
    _say "can not create a virtual environment with $python; it needs the venv module and pip"
    return 1
}

_install() { # prints only errors, and writes only to the environment
    "$VENV/bin/python" -m pip install -qq --no-input --no-cache-dir --disable-pip-version-check \
        -c "$ROOT/constraints.txt" "$@"
}

setup_venv() { # runtime | dev
    local wanted=$1 extra="[observe]"
    _venv_runs || _make_venv || return 1
    if [[ $wanted == dev ]] || grep -qsx "has dev" "$STAMP"; then
        wanted=dev extra="[dev]"
    fi
    if [[ -e $STAMP && $(cat "$STAMP") == "$(_inputs "$wanted")" ]]; then
        return 0
    fi
    rm -f "$STAMP"
    "$VENV/bin/python" -m pip --version >/dev/null 2>&1 || "$VENV/bin/python" -m ensurepip >/dev/null || return 1
    # Install the build tool first, so that constraints.txt applies to it too. NumPy is here only because torch prints a
    # warning in every process without it.
    if ! { _install setuptools && _install --no-build-isolation -e "$ROOT$extra" numpy; }; then
        _say "could not install the packages into $VENV; see the errors above"
        return 1
    fi
    _inputs "$wanted" >"$STAMP"
}
