"""Build the stub for this interpreter's torch. ``python -m tests.stub.library COMMAND`` runs a command on it."""

import fcntl
import hashlib
import os
import re
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

SOURCES = Path(__file__).with_name("src")
PACKAGES = Path(sysconfig.get_path("platlib"))
TIMEOUT_S = 600

REPLACED = re.compile(r"(?:__cuda|cuda|cublas|nccl|cu)[A-Z]\w*")
"""The functions of CUDA's runtime and driver, of cuBLAS and of NCCL."""
KEPT = re.compile(r"cuFile\w+|\w+GetError(?:String|Name)|cublasGetStatus\w+|ncclGetVersion")
"""These work without a GPU, so the real libraries provide them."""
SUCCEEDING = """
    __cudaInitModule __cudaRegisterFatBinaryEnd __cudaRegisterVar __cudaUnregisterFatBinary cudaFuncSetAttribute
    cudaGraphDestroy cudaGraphExecDestroy cudaGraphRetainUserObject cudaStreamDestroy cudaUserObjectRelease
    ncclCommDeregister ncclRedOpDestroy nvmlDeviceRegisterEvents nvmlEventSetCreate nvmlEventSetFree nvmlInit
    nvmlInitWithFlags nvmlInit_v2 nvmlShutdown
"""
"""Functions that need to do nothing, as do those of cuBLAS."""
LOOKED_UP = """
    nvmlDeviceGetComputeRunningProcesses nvmlDeviceGetGpuFabricInfoV nvmlDeviceGetNvLinkRemoteDeviceType
    nvmlDeviceGetNvLinkRemotePciInfo_v2 nvmlSystemGetCudaDriverVersion_v2
"""
"""Functions that torch expects to find with ``dlsym``."""
NOT_SUPPORTED = {"nccl": 5, "nvml": 3, "": 801}
"""The error code of a missing function, by the start of its name."""
EXPORTS = "{ global: cu*; __cuda*; nccl*; nvml*; stub_*; local: *; };"


def build() -> Path:
    """Return the folder with the libraries. It is built once for each version of the sources and of torch."""
    inputs = [Path(__file__), PACKAGES / "torch" / "version.py", *sorted(SOURCES.iterdir())]
    digest = hashlib.sha256(b"".join(path.read_bytes() for path in inputs)).hexdigest()
    folder = Path(sys.prefix, "stub", digest[:12])
    folder.mkdir(parents=True, exist_ok=True)
    with open(folder / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "libnvidia-ml.so.1").exists():
            _compile(folder)
    return folder


def environment(scratch: Path) -> dict[str, str]:
    """Return the variables that put a process on the stub. ``scratch`` gets NCCL's files, and by default the log."""
    folder = build()
    return {
        "LD_PRELOAD": str(folder / "libcuda.so.1"),
        "LD_LIBRARY_PATH": str(folder),
        "STUB_DIR": str(scratch),
        "STUB_LOG": os.environ.get("STUB_LOG", str(scratch / "stub.log")),
    }


def _compile(folder: Path) -> None:
    libraries = [path for path in (PACKAGES / "torch" / "lib").glob("*.so") if "cpu" not in path.name]
    imported = _run("nm", "--dynamic", "--undefined-only", "--without-symbol-versions", *libraries).split()
    names = {name for name in imported if REPLACED.fullmatch(name) and not KEPT.fullmatch(name)}
    defaults = map(_default_definition, sorted(names.union(SUCCEEDING.split(), LOOKED_UP.split())))
    (folder / "defaults.cpp").write_text("\n".join(['extern "C" {', "void stub_missing(const char*);", *defaults, "}"]))
    (folder / "exports").write_text(EXPORTS)

    # The wheel of CUDA's runtime lacks the headers in crt/, which Triton has.
    headers = [*PACKAGES.glob("nvidia/cu[0-9]*/include"), PACKAGES / "triton" / "backends" / "nvidia" / "include"]
    options = ["-std=c++17", "-O1", "-Wall", "-Werror", "-fno-strict-aliasing", "-fPIC", "-shared", "-pthread"]
    options += [f"-isystem{path}" for path in headers]
    options += [f"-Wl,--version-script={folder / 'exports'}", "-Wl,-soname,libcuda.so.1"]
    _run("g++", *options, *SOURCES.glob("*.cpp"), folder / "defaults.cpp", "-ldl", "-o", folder / "libcuda.so.1")
    (folder / "libnvidia-ml.so.1").symlink_to("libcuda.so.1")


def _default_definition(name: str) -> str:
    """Return a weak definition, which one in the sources replaces."""
    if name in SUCCEEDING.split() or name.startswith("cublas"):
        return f"__attribute__((weak)) int {name}() {{ return 0; }}"
    code = next(code for start, code in NOT_SUPPORTED.items() if name.startswith(start))
    return f'__attribute__((weak)) int {name}() {{ stub_missing("{name}"); return {code}; }}'


def _run(*command: str | Path) -> str:
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert done.returncode == 0, f"{command[0]} failed:\n{done.stderr[-6000:]}"
    return done.stdout


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="lmres-stub-") as name:
        sys.exit(subprocess.run(sys.argv[1:], env=os.environ | environment(Path(name)), check=False).returncode)
