"""The installed commands answer ``--help`` without importing torch."""

import os
import subprocess
import sys
from importlib.util import find_spec

import pytest

from tests.docs.pages import ROOT, SCRIPTS


@pytest.mark.parametrize("command", SCRIPTS)
def test_the_help_of_each_command_imports_no_torch(command, tmp_path):
    if command in ("slowmo-binarize", "slowmo-translate") and not find_spec("fairseq"):
        pytest.skip("needs the translation extra")
    module, _, function = SCRIPTS[command].partition(":")
    script = tmp_path / command
    script.write_text(f"from {module} import {function}\n{function}()\n")
    words = [sys.executable, "-X", "importtime", script, "--help"]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    done = subprocess.run(words, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=240, check=True)
    imported = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert command in done.stdout
    assert "importing torch" not in done.stdout
    assert "argparse" in imported
    assert "torch" not in imported
