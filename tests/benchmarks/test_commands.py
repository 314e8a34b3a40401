"""Each of the benchmarks' commands is in the index."""

import re
from pathlib import Path

import benchmarks

FOLDER = Path(benchmarks.__file__).parent


def test_the_index_names_every_command():
    programs = [file for file in FOLDER.rglob("*.py") if '__name__ == "__main__"' in file.read_text()]
    modules = {".".join(file.relative_to(FOLDER).with_suffix("").parts).removesuffix(".__main__") for file in programs}
    listed = set(re.findall(r"python -m benchmarks\.([\w.]+)", (FOLDER / "README.md").read_text()))
    assert modules - listed == {"hosts.delaying_switch"}  # the network starts it
