"""A user's data modules that write into the place that they are given."""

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


CACHING = f"data._target_={__name__}.Caching"


class Caching(Digits):
    """Has its own key for its folder, and adds a file for its seed there unless that exists."""

    def __init__(self, corpus, **settings):
        super().__init__(**settings)
        self.file = Path(corpus, f"split_{self.seed}.txt")

    def prepare_data(self):
        if not self.file.exists():
            self.file.write_text(token_hex())
