"""Build the site into ``site/``: ``python docs/build.py``.

The pages are copied to ``build/manual``, and completed there with the version, the changelog and a
page for each class and function of the API. Zensical then renders that copy.

``api.md`` and ``api-store.md`` list the API as ``:::`` directives. Each directive moves to a page
of its own, and a link takes its place. A directive that names a module stands for its classes.
"""

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import griffe
import yaml

from clusterconsensus import __version__

ROOT = Path(__file__).resolve().parent.parent
INDEXES = ("reference/api-store.md", "reference/api.md")
DIRECTIVE = re.compile(r"^::: (?P<path>[\w.]+)\n(?P<options>(?:    .*\n)*)", re.MULTILINE)
OBJECT_LINK = re.compile(
    r"\]\((?:\.\./)?(?:reference/)?api(?:-store)?\.md#(clusterconsensus\.[\w.]+)\)"
)


@cache
def _package() -> Any:
    return griffe.load("clusterconsensus", search_paths=[ROOT / "src"])


def find(path: str) -> Any:
    """Return the description of an object. It is read from the source, which needs no extras."""
    return _package()[path.partition(".")[2]]


class Documented(NamedTuple):
    """An object of the API, and the options of its directive."""

    path: str
    options: str

    @property
    def title(self) -> str:
        """The object's name. A blocking class has the name of an async one, so it gets a prefix."""
        return "sync." * (".sync." in self.path) + self.path.rpartition(".")[2]

    @property
    def page(self) -> str:
        """The path of the generated page."""
        return f"api/{self.path}.md"

    @property
    def link(self) -> str:
        """A list item with the first paragraph of the docstring."""
        docstring = find(self.path).docstring
        summary = docstring.value.partition("\n\n")[0] if docstring else ""
        return f"- [`{self.title}`](../{self.page}): {' '.join(summary.split())}\n"


def objects_in(text: str) -> Iterator[Documented]:
    """Yield the objects that the directives of a text stand for."""
    for path, options in DIRECTIVE.findall(text):
        if not (found := find(path)).is_module:
            yield Documented(path, options)
            continue
        for name, each in found.members.items():
            if not each.is_alias and each.is_class and not name.startswith("_"):
                yield Documented(f"{path}.{name}", options)


def with_api_pages(item: Any) -> Any:
    """Return a part of the navigation in which each index is followed by its pages."""
    if isinstance(item, list):
        return [with_api_pages(each) for each in item]
    if isinstance(item, dict):
        return {title: with_api_pages(each) for title, each in item.items()}
    if item not in INDEXES:
        return item
    pages: list[Any] = [{"Overview": item}]
    for section in (ROOT / "docs" / item).read_text("utf-8").split("\n## ")[1:]:
        heading = section.partition("\n")[0]
        pages.append({heading: [{each.title: each.page} for each in objects_in(section + "\n")]})
    return pages


def write_pages(pages: Path) -> None:
    """Copy the manual into a new directory, and add the generated pages."""
    shutil.copytree(ROOT / "docs", pages, ignore=shutil.ignore_patterns("*.py", "*.d2", "__py*"))
    changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")
    (pages / "changelog.md").write_text(changelog.replace("](docs/", "]("), "utf-8")
    (pages / "api").mkdir()
    for page in sorted(pages.rglob("*.md")):
        text = page.read_text("utf-8")
        for each in objects_in(text):
            (pages / each.page).write_text(f"::: {each.path}\n{each.options}", "utf-8")
        text = DIRECTIVE.sub(lambda at: "".join(each.link for each in objects_in(at[0])), text)
        top = "../" * len(page.parent.relative_to(pages).parts)
        text = text.replace("](../../CHANGELOG.md", "](../changelog.md")
        page.write_text(OBJECT_LINK.sub(rf"]({top}api/\1.md)", text), "utf-8")


def write_config(path: Path) -> None:
    """Write ``mkdocs.yml`` with the version and the complete navigation."""
    config = yaml.safe_load((ROOT / "mkdocs.yml").read_text("utf-8"))
    config["site_name"] += f" {__version__} (beta)"
    config["copyright"] = f"Version {__version__} is a beta. No use in production is known."
    config["nav"] = with_api_pages(config["nav"])
    path.write_text(yaml.safe_dump(config, sort_keys=False), "utf-8")


def clean_docstrings(site: Path) -> None:
    """Remove the double colons that introduce examples."""
    for page in [*site.glob("reference/api*.html"), *site.glob("api/*.html")]:
        html = page.read_text("utf-8")
        page.write_text(html.replace("<p>::</p>", "").replace("::</p>", ":</p>"), "utf-8")


def demote_api_in_search(site: Path) -> None:
    """Index each API page as one text, so that the guides come first.

    The search has no weights for pages. It ranks a match in a title above one in the navigation
    path or the text, and an early match above a late one. Without this, every method is a title.
    """
    original = (site / "search.json").read_text("utf-8")
    index = json.loads(original)
    pages: dict[str, Any] = {}
    for item in index["items"]:
        if not item["location"].startswith("api/"):
            pages[item["location"]] = item
        elif (page := item["location"].partition("#")[0]) in pages:
            pages[page]["text"] += f" <p>{item['title']}</p> {item['text']}"
        else:
            pages[page] = item | {"title": f"API reference of {item['title']}", "path": ["API"]}
    index["items"] = list(pages.values())
    for path in (site / "search.json", site / "search.js"):  # the second is used from disk
        before, found, after = path.read_text("utf-8").partition(original)
        if not found:
            sys.exit(f"failed to find the search index in {path}")
        path.write_text(before + json.dumps(index) + after, "utf-8")


def build(work: Path) -> Path:
    """Build the site in a directory, and return its path. Exit if a link is broken."""
    shutil.rmtree(work, ignore_errors=True)
    write_pages(work / "docs")
    write_config(work / "mkdocs.yml")
    if subprocess.run([sys.executable, "-m", "zensical", "build", "--strict"], cwd=work).returncode:
        sys.exit("failed to build the site")
    clean_docstrings(work / "site")
    demote_api_in_search(work / "site")
    return work / "site"


if __name__ == "__main__":
    built = build(ROOT / "build" / "manual")
    shutil.rmtree(ROOT / "site", ignore_errors=True)
    shutil.move(built, ROOT / "site")
