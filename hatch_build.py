"""A build hook that adds generated files to wheels and sdists, without writing to the source tree."""

import runpy
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class AddGeneratedFiles(BuildHookInterface):
    """Adds the commit of the build, and to a wheel the type stubs of the modules that have moved."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Write the files into a temporary folder, and add them to the build."""
        if version == "editable":
            # The package stays in the source tree, so its stubs form a partial stub package (PEP 561).
            files = self._stubs("lightning_slowmo-stubs") | {"lightning_slowmo-stubs/py.typed": "partial\n"}
        elif self.target_name == "wheel":
            files = self._commit() | self._stubs("lightning_slowmo")
        else:
            files = self._commit()
        self._scratch = tempfile.TemporaryDirectory()  # removed with this hook
        for number, (path, text) in enumerate(files.items()):
            file = Path(self._scratch.name, str(number))
            file.write_text(text, encoding="utf-8")
            build_data["force_include"][str(file)] = path

    def _commit(self) -> dict[str, str]:
        """Return the file from which runs record their commit, as those of a clone do. An unpacked sdist has it."""
        root = Path(self.root)
        code = runpy.run_path(str(root / "recipes" / "training" / "_commit.py"))
        if (root / code["BUILT_FROM"]).exists() or not (commit := code["commit"](root)):
            return {}
        return {code["BUILT_FROM"]: f"{commit}\n"}

    def _stubs(self, folder: str) -> dict[str, str]:
        """Return a stub for each earlier path of a module. Type checkers cannot follow the import hook."""
        renamed = runpy.run_path(str(Path(self.root, "lightning_slowmo", "compat", "_renamed_modules.py")))["RENAMED"]
        packages = {old.rpartition(".")[0] for old in renamed}
        stubs = {}
        for old, new in renamed.items():
            path = old.replace(".", "/") + ("/__init__" if old in packages else "")
            stubs[f"{folder}/{path}.pyi"] = f"from lightning_slowmo.{new} import *\n"
        return stubs
