"""The archives of checkpoints that earlier versions have saved."""

import tarfile
from pathlib import Path

HERE = Path(__file__).parent


def archive(version):
    return tarfile.open(HERE / f"saved_by_{version}.tar.xz")
