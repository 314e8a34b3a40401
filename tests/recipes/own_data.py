"""A user's data module that writes into the place that it is given."""

from pathlib import Path
from secrets import token_hex

from recipes.images import Digits

OWN = f"data._target_={__name__}.Writing"


class Writing(Digits):
    """Writes other bytes in each run: to ``path``, or beside the files of ``root``."""

    def __init__(self, path=None, root=None, **settings):
        super().__init__(**settings)
        self.file = Path(path or Path(root, "split.txt"))
        self.content = token_hex()

    def prepare_data(self):
        self.file.parent.mkdir(parents=True, exist_ok=True)
        self.file.write_text(self.content)
