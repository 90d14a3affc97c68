"""Name the installed training frameworks, and whether their versions are tested. None of them is imported."""

from __future__ import annotations

from importlib import metadata

from lmres.cli.doctor.finding import CheckResult


def check_frameworks() -> CheckResult:
    try:
        from lmres.adapters.frameworks.builtin import FRAMEWORKS
        from lmres.adapters.spi.framework import release
    except ImportError as error:
        return CheckResult("fail", f"the adapters can not be imported: {error}", "see the check of torch")
    tested = {package: each.versions for each in FRAMEWORKS for package in each.packages.values()}
    lines, is_tested = [], True
    for package, (oldest, newest) in sorted(tested.items()):
        try:
            version = metadata.version(package)
        except metadata.PackageNotFoundError:
            continue
        fits = release(oldest) <= release(version) <= release(newest)
        lines.append(f"{package} {version}: {'tested' if fits else f'not tested (only {oldest} to {newest})'}")
        is_tested = is_tested and fits
    if is_tested:
        return CheckResult("ok", "\n".join(lines))
    return CheckResult("warn", "\n".join(lines), "an untested version is tried; test its resume with: lmres rehearse")
