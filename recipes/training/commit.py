"""Identifies the code by its commit. The build of a wheel runs this file too, so it imports only Python's library."""

import hashlib
import os
import subprocess
from pathlib import Path

BUILT_FROM = "recipes/COMMIT"
"""The file in which a wheel or an sdist keeps the commit that it was built from."""


def commit(top: Path) -> str | None:
    """Return the commit of a checkout or a build, with a digest of any uncommitted changes; None if it is unknown."""

    def git(*arguments: str) -> bytes:
        return subprocess.run(["git", *arguments], cwd=top, capture_output=True, check=True, timeout=10).stdout

    code = ["lightning_slowmo", "recipes", "conf", ":!recipes/results", ":!*.md"]
    try:
        # This fails if the package is installed inside another repository.
        git("ls-files", "--error-unmatch", "recipes/training/job.py")
        head = git("rev-parse", "HEAD").decode().strip()
        edited = git("diff", "HEAD", "--binary", "--", *code)
        added = git("ls-files", "--others", "--exclude-standard", "-z", "--", *code).split(b"\0")[:-1]
        edited += b"".join(name + (top / os.fsdecode(name)).read_bytes() for name in added)
    except OSError, subprocess.SubprocessError:
        file = top / BUILT_FROM
        return file.read_text(encoding="utf-8").strip() if file.is_file() else None
    return f"{head} with edits {hashlib.sha256(edited).hexdigest()[:8]}" if edited else head
