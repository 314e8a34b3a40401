"""The files beside a checkpoint are told apart without running their code."""

import os

import torch

from lightning_slowmo.checkpoints.exports import lacks_optimizers


class MakesAFolderWhenLoaded:
    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return os.mkdir, (str(self.path),)


def test_no_function_that_a_file_names_is_called(tmp_path):
    file, folder = tmp_path / "weights.pt", tmp_path / "made"
    torch.save({"weights": torch.ones(2), "settings": MakesAFolderWhenLoaded(folder)}, file)
    is_export = lacks_optimizers(file)
    assert not folder.exists()
    assert is_export
    torch.load(file, weights_only=False)
    assert folder.exists()
