"""What README, docs and the host's files name is there: targets, modules, files, versions."""

import itertools
import re
from functools import reduce
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest
import yaml
from packaging.version import Version

import lightning_slowmo
from lightning_slowmo import compression
from lightning_slowmo.checks import FOREIGN_ARGUMENTS
from tests.compat.public_names import documented_members, resolved
from tests.docs.pages import PAGES, RESULT_PAGES, ROOT, SCRIPTS, Block, blocks_of, commands_in_prose, prose, words_of

LANGUAGES = {"python", "bash", "console", "yaml", "ini", "text", "diff", ""}
MAKE = set(re.findall(r"^([a-z][\w-]*):", (ROOT / "Makefile").read_text(), flags=re.M))
LINK = re.compile(r"\]\((?!https?:|mailto:)([^)#\s]*)(?:#([^)\s]*))?\)")


def missing(command: str) -> str | None:
    """What a command names and nobody has, if anything."""
    words = words_of(command)
    if not words:
        return None
    if words[0] == "make":
        targets = itertools.takewhile(lambda word: "=" not in word, words[1:])
        wrong = [word for word in targets if word not in MAKE]
        return f"no target {wrong}" if wrong else None
    if words[0].startswith("slowmo-"):
        return None if words[0] in SCRIPTS else f"no command {words[0]}"
    if "-m" in words:
        module = words[words.index("-m") + 1]
        own = module.split(".")[0] in {"lightning_slowmo", "recipes", "benchmarks", "tests"}
        return f"no module {module}" if own and not find_spec(module) else None
    if words[0] in {"python", "python3"} and len(words) > 1 and "/" in words[1]:
        return None if (ROOT / words[1]).exists() else f"no file {words[1]}"
    return None


def anchors(page: Path) -> set[str]:
    """The names by which a page's headings can be linked to."""
    headings = re.findall(r"^#+ (.+)$", prose(page), flags=re.M)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES + RESULT_PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_commands_name_existing_files_and_targets(page: Path):
    commands = commands_in_prose(page)
    for block in blocks_of(page):
        if block.language in {"bash", "console"}:
            commands += [command for command, _ in block.commands()]
    assert not [(command, wrong) for command in commands if (wrong := missing(command))]


@pytest.mark.parametrize("page", PAGES + RESULT_PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_have_existing_targets(page: Path):
    broken = []
    for path, anchor in LINK.findall(prose(page)):
        target = (page.parent / path) if path else page
        known = target.exists() and (not anchor or target.suffix != ".md" or anchor in anchors(target))
        if not known:
            broken.append(f"{path}#{anchor}")
    assert not broken


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_blocks_have_a_language_that_the_runner_knows(page: Path):
    for block in blocks_of(page):
        assert block.language in LANGUAGES, block


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_tables_have_rows(page: Path):
    assert not re.findall(r"^(\|.*\|)\n\|[-:| ]+\|\n(?!\|)", prose(page), flags=re.M)


def pages_of(menu: list | dict | str) -> list[str]:
    """The files that a menu of the site leads to."""
    if isinstance(menu, str):
        return [menu]
    return [page for entry in (menu.values() if isinstance(menu, dict) else menu) for page in pages_of(entry)]


def test_the_menu_of_the_site_has_every_page_once():
    menu = pages_of(yaml.safe_load((ROOT / "mkdocs.yml").read_text())["nav"])
    docs = {str(page.relative_to(ROOT / "docs")) for page in (ROOT / "docs").rglob("*.md")}
    assert not docs - set(menu)
    assert len(menu) == len(set(menu))
    elsewhere = set(menu) - docs - {"index.md"}  # README is the start page
    assert not [page for page in elsewhere if not (ROOT / page).exists()]


def test_user_pages_link_to_no_code_but_the_examples():
    contributors = {"CONTRIBUTING.md", "docs/architecture.md"}
    links = [
        (str(page.relative_to(ROOT)), (page.parent / path).resolve().relative_to(ROOT.resolve()))
        for page in PAGES + RESULT_PAGES
        for path, _ in LINK.findall(prose(page))
    ]
    code = [(page, target) for page, target in links if target.suffix == ".py" and target.parts[0] != "examples"]
    assert not [(page, target) for page, target in code if page not in contributors]


def test_every_preset_is_among_the_algorithms():
    index = (ROOT / "docs" / "algorithms" / "index.md").read_text()
    cells = re.findall(r"^\| \[(`.+?`)\]", index, flags=re.M)
    assert {name for cell in cells for name in re.findall(r"\w+", cell)} == set(lightning_slowmo.presets.SIMULATED)


def test_each_argument_with_a_hint_is_in_the_guide_for_other_libraries():
    guide = (ROOT / "docs" / "how-to" / "from-other-libraries.md").read_text()
    guide += " ".join(f"`{flag.replace('-', '_')}" for flag in re.findall(r"`--([\w-]+)", guide))  # fairseq's flags
    assert not [name for arguments in FOREIGN_ARGUMENTS.values() for name in arguments if f"`{name}" not in guide]


def test_code_snippets_beside_equations_exist():
    shown = [re.findall(r"<!-- source: (\S+)\.py (\S+) -->", page.read_text()) for page in PAGES]
    for path, name in itertools.chain(*shown):
        assert callable(reduce(getattr, name.split("."), import_module(path.replace("/", "."))))


def test_every_public_name_is_in_the_reference():
    reference = (ROOT / "docs" / "reference.md").read_text()
    kinds = [kind for kind in vars(compression).values() if isinstance(kind, type)]
    compressors = {kind.__name__ for kind in kinds if issubclass(kind, compression.Compressor)}
    names = {*lightning_slowmo.__all__, *compressors} - {"__version__", "_Sparsifier"}
    assert not [name for name in names if not re.search(rf"\b{name}\b", reference)]


def test_every_logged_metric_and_environment_variable_is_on_their_page():
    files = [*(ROOT / "lightning_slowmo").rglob("*.py"), *(ROOT / "recipes").rglob("*.py")]
    source = "".join(file.read_text(encoding="utf-8") for file in files)
    names = {*re.findall(r'"(sync/\w+|(?:LIGHTNING_)?SLOWMO_[A-Z_]+)"', source)}
    names |= {*lightning_slowmo.SyncReport(**dict.fromkeys(vars(lightning_slowmo.SyncReport()), 0)).metrics()}
    page = (ROOT / "docs" / "metrics-and-variables.md").read_text(encoding="utf-8")
    assert {*re.findall(r"`(sync/\w+|(?:LIGHTNING_)?SLOWMO_[A-Z_]+)`", page)} == names


def test_members_in_the_reference_exist():
    members = [(name, each) for name, listed in documented_members().items() for each in listed]
    assert ("Engine", "load_state") in members  # on the second line of its entry
    assert not [(name, each) for name, each in members if not hasattr(resolved(name), each)]


def test_a_mention_of_a_missing_name_fails():
    assert missing("make nothing-of-this-name") == "no target ['nothing-of-this-name']"
    assert missing("sudo python -m benchmarks.nothing --fast") == "no module benchmarks.nothing"
    assert missing("OMP_NUM_THREADS=1 python examples/nothing.py") == "no file examples/nothing.py"
    assert missing("slowmo-nothing --help") == "no command slowmo-nothing"
    assert missing("make test COUNT=3") is None


def test_a_comment_above_a_block_is_understood(tmp_path: Path):
    page = tmp_path / "page.md"
    page.write_text(
        "Text\n\n<!-- docs-test: masked -->\n<!-- docs-test: with x: a=1 -->\n```console\n$ a\nb\n$ c\n```\n"
    )
    assert blocks_of(page) == [Block(page, 6, "console", "$ a\nb\n$ c\n", {"masked": "", "with x": "a=1"})]
    assert blocks_of(page)[0].commands() == [("a", "b\n"), ("c", "")]
    assert Block(page, 1, "console", '$ a "b\nc"\nd\n').commands() == [('a "b\nc"', "d\n")]


def test_continuous_integration_runs_existing_targets():
    workflow = yaml.safe_load((ROOT / ".github" / "workflows" / "ci.yml").read_text())
    commands = []
    for job in workflow["jobs"].values():
        for target in job.get("strategy", {}).get("matrix", {}).get("target", [""]):
            scripts = "\n".join(step.get("run", "") for step in job["steps"]).replace("${{ matrix.target }}", target)
            commands += re.findall(r"\bmake .*", scripts)
    parts = {target for target in MAKE if target.startswith(("ci-", "test-long-"))}
    targets = {word for command in commands for word in command.split()}
    assert {*parts, "lint", "mutations", "goodput", "torch-nightly"} <= targets
    assert not [(command, wrong) for command in commands if (wrong := missing(command))]


def test_forms_are_yaml_with_a_question_each():
    for form in (ROOT / ".github" / "ISSUE_TEMPLATE").glob("*.yml"):
        content = yaml.safe_load(form.read_text())
        assert form.name == "config.yml" or {"name", "description", "body"} <= set(content), form


def test_the_citation_is_of_the_released_version():
    citation = yaml.safe_load((ROOT / "CITATION.cff").read_text())
    sections = re.findall(r"^## \[(\d+\.\d+\.\d+)\]", (ROOT / "CHANGELOG.md").read_text(), flags=re.M)
    released = [each for each in sections if Version(each) <= Version(lightning_slowmo.__version__)]
    assert citation["version"] == released[0]
