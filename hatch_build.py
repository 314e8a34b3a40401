"""A build hook that puts the commit into wheels and sdists, so that their runs record it as those of a clone do."""

import runpy
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class RecordCommit(BuildHookInterface):
    """Adds ``recipes/COMMIT`` to the build, without writing to the source tree."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Write the file. An editable install asks git, and an unpacked sdist has the file already."""
        root = Path(self.root)
        code = runpy.run_path(str(root / "recipes" / "training" / "_commit.py"))
        if version == "editable" or (root / code["BUILT_FROM"]).exists():
            return
        if commit := code["commit"](root):
            self._scratch = tempfile.TemporaryDirectory()  # removed with this hook
            file = Path(self._scratch.name, "COMMIT")
            file.write_text(f"{commit}\n", encoding="utf-8")
            build_data["force_include"][str(file)] = code["BUILT_FROM"]
