"""Lists the public import paths of a commit. This command freezes those of a release::

python -m tests.compat.import_paths HEAD > tests/compat/import_paths_of_0.17.txt
"""

import re
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).parent

PACKAGES = "lightning_slowmo", "lightning_slowmo_commands", "recipes"

NAMING = "*.md", "conf", "lightning_slowmo/__init__.py"
"""The files that make a module public by naming it. Saved runs hold the paths of targets and of exported classes."""


def frozen(version):
    """Return the import paths that a release has frozen."""
    return (HERE / f"import_paths_of_{version}.txt").read_text().split()


def public(modules, naming):
    """Return the modules that 0.16 had, and those without an underscore that a text names."""
    earlier = set(frozen("0.16"))
    named = {module for module in modules if "._" not in module and re.search(rf"\b{re.escape(module)}\b", naming)}
    return sorted(module for module in modules if module in earlier or module in named)


def git(*arguments):
    return subprocess.check_output(["git", *arguments], cwd=HERE.parents[1], text=True, timeout=60)


def of_commit(commit):
    """Return the public modules and packages of a commit."""
    files = git("ls-tree", "-r", "--name-only", commit, *PACKAGES).splitlines()
    paths = (file.removesuffix(".py").removesuffix("/__init__") for file in files if file.endswith(".py"))
    naming = git("grep", "-hE", r"(lightning_slowmo|recipes)\.", commit, "--", *NAMING)
    return public([path.replace("/", ".") for path in paths], naming)


if __name__ == "__main__":
    print(*of_commit(sys.argv[1]), sep="\n")
