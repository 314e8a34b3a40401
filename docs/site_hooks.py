"""MkDocs hooks for the documentation site.

* Pages outside docs/ (recipes, changelog) and linked Python files become site pages; other linked files are copied.
  Links are written to work in the repository, and are rewritten here.
* ``<!-- source: path.py name -->`` is replaced by the code of that function, without its docstring.
* Formulas become MathML, which browsers render without JavaScript.
* The header shows the version and the repository's origin.
* The addresses of moved pages redirect to their sections.
* The build fails on a broken link, or if a page loads a resource from another host.
"""

import ast
import posixpath
import re
import subprocess
import textwrap
from html.parser import HTMLParser
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from latex2mathml.converter import convert
from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File

ROOT = Path(__file__).parents[1]
START = "index.md"
"""The README's path on the site."""
PAGES = ["CHANGELOG.md", "CONTRIBUTING.md", "benchmarks/README.md", "recipes/README.md", "recipes/results/README.md"]
PAGES += [str(page.relative_to(ROOT)) for page in sorted(ROOT.glob("recipes/results/*/*.md"))]

MOVED_RESULTS = {
    "apmsqueeze_bert": "papers/#apmsqueeze-on-a-bert",
    "choice": "speed/#the-limits-of-the-choice",
    "cifar10_long": "accuracy/#the-end-of-training",
    "gossip_defaults": "../../algorithms/compressed/#squarm-sgd-sparq-sgd-and-choco-sgd",
    "launches": "speed/",
    "links": "speed/#distant-nodes",
    "mnist": "papers/#mnist",
    "quantized": "speed/#against-the-float16-hook",
    "race": "speed/",
    "shards": "accuracy/#shards",
    "slowmo": "papers/#slowmo",
    "speed_claims": "papers/#claims-about-speed",
    "squarm_scaled": "papers/#choco-sgd-and-squarm-sgd",
    "step_time": "speed/#step-time",
    "stragglers": "speed/#stragglers",
    "ten_tasks": "accuracy/#the-ten-tasks",
    "trade_off": "speed/",
}
"""The sections that have replaced pages of ``recipes/results``."""

REDIRECT = '<!doctype html><meta http-equiv="refresh" content="0; url=../{0}"><a href="../{0}">This page has moved.</a>'

SHOWN = {
    "SlowMoMixin": "SlowMoStrategy",
    "SimulatedMixin": "SimulatedStrategy",
    "ShardedMixin": "SlowMoModelParallelStrategy",
}
"""Public names of the mixins from which the reference takes its docstrings."""

LINK = re.compile(r"(\]\()(?!https?:|mailto:|#)([^)#\s]+)((?:#[^)\s]*)?\))")
SOURCE = re.compile(r"^( *)<!-- source: (\S+) (\S+) -->$", re.M)
FORMULA = re.compile(r'<(span|div) class="arithmatex">(?:\\\((.*?)\\\)|\\\[(.*?)\\\])</\1>', re.S)
SIGNED = re.compile(r'(doc-signature.*?<span class="nf">)(\w+)(</span>)')
REMOTE = re.compile(r"(?:(?:https|ssh)://)?(?:[^@/]+@)?([\w.-]+\.\w+)[:/](?!/)(.+?)(?:\.git)?/?")
LOADED = re.compile(r"<(?:script|link|img|iframe)\b[^>]*?(?:src|href)=[\"']?(?:https?:)?//[^\"'>\s]+[^>]*>")


def in_repository(path: str) -> str:
    """Convert a site path to a repository path."""
    if path == START:
        return "README.md"
    return path if not (ROOT / "docs" / path).exists() else posixpath.join("docs", path)


def site_path(path: str) -> str:
    """Convert a repository path to a site path."""
    if path == "README.md":
        return START
    if (ROOT / path).is_dir():
        path = posixpath.join(path, "README.md")
    return path.removeprefix("docs/") + (".md" if path.endswith(".py") else "")


def on_config(config: Any) -> Any:
    """Put the version and the repository into the header."""
    version = re.search(r'^__version__ = "(.+)"$', (ROOT / "lightning_slowmo/__init__.py").read_text(), re.M)
    assert version is not None
    config.site_name = f"{config.site_name} {version[1]}"
    asked = subprocess.run(
        ["git", "config", "remote.origin.url"], cwd=ROOT, capture_output=True, text=True, check=False
    )
    if origin := REMOTE.fullmatch(asked.stdout.strip()):
        config.repo_url, config.repo_name = f"https://{origin[1]}/{origin[2]}", origin[2]
    return config


def on_files(files: Any, config: Any) -> Any:
    """Add the pages and linked files from outside docs/, and the redirects."""
    wanted, more = set(PAGES), ["README.md", *PAGES]
    for page in [*files.documentation_pages(), *(File.generated(config, p, abs_src_path=str(ROOT / p)) for p in more)]:
        folder = posixpath.dirname(in_repository(page.src_uri))
        for _, path, _ in LINK.findall(Path(page.abs_src_path).read_text()):
            target = posixpath.normpath(posixpath.join(folder, path))
            if not target.startswith(("docs/", "..")) and (ROOT / target).is_file():
                wanted.add(target)
    for path in sorted(wanted | {"README.md"}):
        code = f'---\nsearch: {{exclude: true}}\n---\n\n# {Path(path).name}\n\n~~~~python title="{path}"\n%s\n~~~~\n'
        source = {"abs_src_path": str(ROOT / path)}
        source = {"content": code % (ROOT / path).read_text()} if path.endswith(".py") else source
        files.append(File.generated(config, site_path(path), **source))
    for folder, section in MOVED_RESULTS.items():
        files.append(File.generated(config, f"recipes/results/{folder}/index.html", content=REDIRECT.format(section)))
    return files


def on_page_markdown(markdown: str, page: Any, config: Any, files: Any) -> str:
    """Rewrite links and insert source code. Pages with code next to equations hide the table of contents for space."""
    if 'class="beside"' in markdown:
        page.meta.setdefault("hide", ["toc"])
    here = in_repository(page.file.src_uri)
    if here.endswith(".py.md"):  # source code has no links
        return markdown

    def bend(match: re.Match[str]) -> str:
        target = posixpath.normpath(posixpath.join(posixpath.dirname(here), match[2]))
        return match[1] + posixpath.relpath(site_path(target), posixpath.dirname(page.file.src_uri) or ".") + match[3]

    return SOURCE.sub(lambda match: textwrap.indent(code_of(match[2], match[3]), match[1]), LINK.sub(bend, markdown))


def code_of(path: str, name: str) -> str:
    """Return the code of ``name`` or ``Class.name`` as a fenced block, without its docstring."""
    source = (ROOT / path).read_text()
    body = ast.parse(source).body
    for part in name.split("."):
        found = [node for node in body if getattr(node, "name", None) == part]
        if not found:
            raise PluginError(f"{path} has no {name}.")
        node: Any = found[0]
        body = node.body
    lines = source.splitlines()[node.lineno - 1 : node.end_lineno]
    if ast.get_docstring(node) is not None:
        doc = node.body[0]
        lines[doc.lineno - node.lineno : doc.end_lineno - node.lineno + 1] = []
    return f'```python title="{path}"\n{textwrap.dedent(chr(10).join(lines))}\n```'


def on_page_content(html: str, page: Any, config: Any, files: Any) -> str:
    """Convert formulas to MathML, and show public class names in signatures."""

    def formula(match: re.Match[str]) -> str:
        latex = (match[2] or match[3]).replace("&amp;", "&").replace("&lt;", "<").replace("&gt;", ">")
        made = convert(latex.strip(), display="inline" if match[2] else "block")
        return made.replace("<mo>&#x02016;</mo>", '<mo stretchy="false">&#x02016;</mo>')  # equal-sized norm bars

    html = SIGNED.sub(lambda match: match[1] + SHOWN.get(match[2], match[2]) + match[3], html)
    return FORMULA.sub(formula, html)


def on_post_page(output: str, page: Any, config: Any) -> str:
    """Remove the attribute that makes the theme's script fetch the repository's star count."""
    return output.replace(' data-md-component="source"', "")


class Page(HTMLParser):
    """A parsed site page: the URLs that it links to or loads, and its anchors."""

    def __init__(self, file: Path) -> None:
        super().__init__()
        self.links, self.places = set[str](), {""}
        self.feed(file.read_text())

    def handle_starttag(self, tag: str, attributes: list[tuple[str, str | None]]) -> None:
        """Collect the URLs and the anchor of a tag."""
        for name, value in attributes:
            if name in ("href", "src"):
                self.links.add(value or "")
            elif name == "id":
                self.places.add(value or "")


def dead_links(site: Path) -> list[str]:
    """Return the internal links of a built site whose file or anchor is missing. External links are not checked."""
    files = [file for file in site.rglob("*.html") if file.name != "404.html"]  # its links are absolute
    pages = {file: Page(file) for file in files}
    dead = []
    for file, page in pages.items():
        for link in page.links:
            parts = urlsplit(link)
            if parts.scheme or parts.netloc:
                continue
            target = (file.parent / unquote(parts.path)).resolve() if parts.path else file
            target = target / "index.html" if target.is_dir() else target
            place = unquote(parts.fragment) if target in pages else ""
            if not target.is_file() or (place and place not in pages[target].places):
                dead.append(f"{file.relative_to(site)}: {link}")
    return sorted(dead)


def on_post_build(config: Any) -> None:
    """Make "W&B" searchable, and check that the site is self-contained and has no broken links.

    Raises:
        PluginError: if a page loads something from another host, or has a dead link.
    """
    site = Path(config.site_dir).resolve()
    index = site / "search" / "search_index.json"  # the index is HTML-escaped, and queries are not
    index.write_bytes(index.read_bytes().replace(b"W&amp;B", b"W&B"))
    for page in site.rglob("*.html"):
        if loaded := [tag for tag in LOADED.findall(page.read_text()) if 'rel="canonical"' not in tag]:
            raise PluginError(f"{page} loads a resource from another host: {loaded[0]}")
    if dead := dead_links(site):
        raise PluginError("Broken links:\n" + "\n".join(dead))
