"""The docs: valid links, and complete settings."""

import ast
import inspect
import pkgutil
import re
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Any

import click
import pytest
import typer

import murmur
from murmur.cli import app

ROOT = Path(__file__).parents[1]
PAGES = sorted(
    page for pattern in ("*.md", "docs/**/*.md", "examples/**/*.md", "benchmarks/*.md") for page in ROOT.glob(pattern)
)
LINK = re.compile(r"""\]\(([^)\s]+)\)|(?:src|srcset|href)="([^"]+)\"""")
CODE_PATH = re.compile(r"`((?:[a-z_0-9]+/)*[a-z_0-9]+(?:\.py|/))`")  # of a Python file or a folder


def anchors(page: Path) -> set[str]:
    """The anchors that GitHub creates for headings."""
    text = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)
    headings = re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def links(page: Path) -> list[str]:
    text = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)
    return [a or b for a, b in LINK.findall(text)]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_link_leads_somewhere(page: Path):
    broken: list[str] = []
    for link in links(page):
        if re.match(r"[a-z]+:", link):
            continue
        path, _, anchor = link.partition("#")
        target = page.parent / path if path else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(link)
    assert not broken


def test_every_file_that_the_architecture_names_is_there():
    pages = ("architecture", *(f"contributing/{name}" for name in ("internals", "engine", "scripts", "simulation")))
    text = "".join((ROOT / "docs" / f"{page}.md").read_text() for page in pages)
    named = CODE_PATH.findall(text)
    folders = (ROOT, ROOT / "simulation" / "backends" / "batched")
    assert named and not [name for name in named if not any((folder / name).exists() for folder in folders)]


def test_every_file_that_a_packages_docstring_names_is_there():
    """A path starts at the package or at the repository's root."""
    top_folders = [file.parent for file in ROOT.glob("*/__init__.py")]
    named: list[tuple[Path, str]] = []
    for folder in top_folders:
        for file in folder.rglob("__init__.py"):
            docstring = ast.get_docstring(ast.parse(file.read_text())) or ""
            named += [(file.parent, name) for name in CODE_PATH.findall(docstring)]

    missing = [
        package / name for package, name in named if not (package / name).exists() and not (ROOT / name).exists()
    ]
    assert named and not missing


def script(name: str) -> Any:
    """Import a script of docs/."""
    spec = spec_from_file_location(name, ROOT / "docs" / f"{name}.py")
    assert spec and spec.loader
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_the_page_of_commands_is_up_to_date():
    published = (ROOT / "docs" / "reference" / "commands.md").read_text()
    assert published == script("make_commands").page(), "run: python docs/make_commands.py > docs/reference/commands.md"


@pytest.mark.parametrize("name", ["recipe", "settings"])
def test_the_pages_of_settings_are_up_to_date(name: str):
    published = (ROOT / "docs" / "reference" / f"{name}.md").read_text()
    generated = script("make_settings").PAGES[name]()
    assert published == generated, f"run: python docs/make_settings.py {name} > docs/reference/{name}.md"


def test_every_option_and_argument_is_explained():
    def unexplained(command: click.Command) -> list[str]:
        own = [f"{command.name} {param.name}" for param in command.params if not getattr(param, "help", None)]
        return own + [name for inner in getattr(command, "commands", {}).values() for name in unexplained(inner)]

    assert unexplained(typer.main.get_command(app)) == []


def test_the_contents_list_every_page():
    listed = {(ROOT / "docs" / link).resolve() for link in links(ROOT / "docs" / "README.md")}
    assert set(ROOT.glob("docs/**/*.md")) - listed == {ROOT / "docs" / "README.md"}


def test_the_reference_has_every_public_name_and_every_method_of_the_client_a_docstring():
    from murmur import simulation

    text = "".join(page.read_text() for page in ROOT.glob("docs/reference/python/*.md"))
    documented = set(re.findall(r"^::: .*\.(\w+)$", text, re.MULTILINE))
    assert {*murmur.__all__, *simulation.__all__} - documented == {"MurmurError"}  # it is in `errors`
    assert [name for name, method in vars(murmur.Client).items() if name[0] != "_" and not method.__doc__] == []


def test_inspect_reads_every_signature_in_the_reference():
    text = "".join(page.read_text() for page in ROOT.glob("docs/reference/python/*.md"))
    documented = [pkgutil.resolve_name(name) for name in re.findall(r"^::: (\S+)$", text, re.MULTILINE)]
    classes = [value for value in documented if inspect.isclass(value) and not issubclass(value, Exception | dict)]
    methods = [method for kind in classes for name, method in vars(kind).items() if not name.startswith("_")]
    for value in [*classes, *filter(inspect.isfunction, documented + methods)]:
        assert inspect.signature(value) is not None  # noqa: TID251
