"""The archives of checkpoints that earlier versions have saved."""

import tarfile
from pathlib import Path

from packaging.version import Version

HERE = Path(__file__).parent

VERSIONS = sorted((path.name[len("saved_by_") : -len(".tar.xz")] for path in HERE.glob("saved_by_*")), key=Version)
"""The versions that have an archive, from the oldest to the newest."""


def archive(version):
    return tarfile.open(HERE / f"saved_by_{version}.tar.xz")
