"""A build hook that adds the commit to wheels and sdists, without writing to the source tree."""

import runpy
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class AddCommit(BuildHookInterface):
    """Adds the file from which runs record their commit, as those of a clone do. An unpacked sdist has it already."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Write the file into a temporary folder, and add it to the build."""
        root = Path(self.root)
        code = runpy.run_path(str(root / "recipes" / "training" / "commit.py"))
        if version == "editable" or (root / code["BUILT_FROM"]).exists() or not (commit := code["commit"](root)):
            return
        self._scratch = tempfile.TemporaryDirectory()  # removed with this hook
        file = Path(self._scratch.name, "commit")
        file.write_text(f"{commit}\n", encoding="utf-8")
        build_data["force_include"][str(file)] = code["BUILT_FROM"]
