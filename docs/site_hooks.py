"""MkDocs hooks: the site has the repository's layout, so that the same relative links work in both."""

import posixpath
import re
from pathlib import Path
from typing import Any

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[1]
PAGES = ("*.md", "docs/**/*.md", "examples/**/*.md", "benchmarks/README.md")
PICTURES = ("docs/images/*", "web/static/mark.svg")
LINK = re.compile(r'(?<=\]\()[^)\s#:]+(?=[)#]| ")')  # the path of a relative link, which may have a title
ENTRY = re.compile(r"^(?:\| |- )\[(.+?)\]\((.+?)\)", re.MULTILINE)  # a row or list item that starts with a link


def on_config(config: MkDocsConfig) -> MkDocsConfig:
    """Take the navigation from the table of contents, and that of the examples from their folders."""
    _, *parts = re.split(r"^## ", (ROOT / "docs" / "README.md").read_text(), flags=re.MULTILINE)
    navigation: list[dict[str, Any]] = [{"Home": ["README.md", {"Contents": "docs/README.md"}]}]
    for part in parts:
        heading = part.partition("\n")[0]
        pages = [{title: posixpath.normpath(f"docs/{link}")} for title, link in ENTRY.findall(part)]
        navigation.append({heading: pages})

    examples = [
        "examples/README.md",
        *(str(page.relative_to(ROOT)) for page in sorted(ROOT.glob("examples/*/README.md"))),
    ]
    config.nav = [*navigation, {"Examples": examples}]
    return config


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """The theme's files, the pages, and every file that a page links to."""
    paths = {path for pattern in (*PAGES, *PICTURES) for path in ROOT.glob(pattern)}
    pages = [path for path in paths if path.suffix == ".md"]
    paths |= {(page.parent / link).resolve() for page in pages for link in LINK.findall(page.read_text())}
    ours = [File(str(p.relative_to(ROOT)), str(ROOT), config.site_dir, False) for p in sorted(paths) if p.is_file()]
    return Files([*(file for file in files if file.src_dir != config.docs_dir), *ours])


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Point links to a folder at its README, which is what a code host shows."""
    folder = (ROOT / page.file.src_uri).parent
    return LINK.sub(lambda link: f"{link[0]}/README.md" if (folder / link[0]).is_dir() else link[0], markdown)
