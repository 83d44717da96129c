"""Templates are not type-checked, so a renamed function would only fail on the branch of a page that calls it."""

from pathlib import Path
from types import ModuleType

import pytest
from jinja2 import nodes

from murmur.web.pages.rendering import HERE, environment


@pytest.mark.parametrize("path", sorted((HERE / "templates").glob("*.html")), ids=lambda path: path.stem)
def test_a_template_uses_only_names_that_its_modules_have(path: Path) -> None:
    env = environment()
    modules = {name: value for name, value in env.globals.items() if isinstance(value, ModuleType)}
    tree = env.parse(path.read_text())
    local_names = {name.name for name in tree.find_all(nodes.Name) if name.ctx != "load"}

    missing = []
    for access in tree.find_all(nodes.Getattr):
        name = access.node.name if isinstance(access.node, nodes.Name) else ""
        if name in modules and name not in local_names and not hasattr(modules[name], access.attr):
            missing.append(f"{name}.{access.attr}")
    assert missing == []
