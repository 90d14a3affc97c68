"""Install ``lmres.pth`` beside the package, also in an editable install. All other settings are in pyproject.toml."""

from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py

PTH = Path("lmres/adapters/bootstrap/lmres.pth")


class BuildWithPth(build_py):
    def run(self) -> None:
        super().run()
        # An editable wheel does not take the files of the build folder.
        folder = self.get_finalized_command("install").install_lib if self.editable_mode else self.build_lib
        self.mkpath(folder)
        self.copy_file(str(PTH), str(Path(folder, PTH.name)))

    def get_source_files(self) -> list[str]:
        return [*super().get_source_files(), str(PTH)]


setup(cmdclass={"build_py": BuildWithPth})
