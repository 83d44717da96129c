"""Print the pages of settings.

python docs/make_settings.py recipe > docs/recipe.md, client > docs/client-toml.md, variables > docs/variables.md
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any, Literal, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo

from murmur.clients.settings import VARIABLES, Settings
from murmur.coordinator.settings import Settings as CoordinatorSettings
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipe_training import Parallel
from murmur.protocol.system import toml

RECIPE = """# Recipe settings

A recipe is a TOML file that describes a run. `name` and `task` are required:

```toml
# recipe.toml
name = "heart"
task = "heart"
rounds = 25

[train]
lr = 0.05
```

`murmur recipe new` writes a recipe with every setting, `murmur recipe check` finds mistakes, and
[recipe.schema.json](recipe.schema.json) is for editors. Commands change single settings with `--set train.lr=0.1`.
A table `[tune]` is for [searches](simulation.md#search-for-settings); runs ignore it.
The table [`[model]`](pretrained.md#the-model-table) is another name of `task_options`.
"""
CLIENT = """# Settings in client.toml

`client.toml` is in the client's folder. `murmur client enroll` writes it; restart the agent after a change.
Relative paths start at the folder, also those in a task's options if they have a slash or a file extension.
[Clients](client.md) explains how to use the settings.

```toml
# client.toml
name = "st-mary"
coordinator = "https://coordinator.example:8443"

[policy]
min_clients = 5

[tasks.heart]
reference = "tasks.py:Heart"
options = {data = "/data/patients.csv"}
```
"""
VARIABLES_HEAD = """# Environment variables

Every setting of a coordinator or an agent can be an environment variable. For mounted secrets, set `MURMUR_X_FILE` to
the path of a file with the value of `MURMUR_X`. This also works for the keys of S3, such as
`AWS_SECRET_ACCESS_KEY_FILE`. Lists and tables are JSON. Set a task's option whose name ends in `file` as part of its
table, `…__OPTIONS`. [Install](install.md) has examples.

## Coordinator

Flags of `murmur coordinator serve` override these, and they override the table `[coordinator]` of `murmur.toml`.
"""
CLIENT_HEAD = """
## Client

These override [client.toml](client-toml.md). Two underscores separate a table from its key.

| Variable | Default | Meaning |
|---|---|---|
| `MURMUR_CLIENT_DIR` | `murmur-client` | Folder of the client's key and settings |
| `MURMUR_CLIENT_JOIN` | | Invitation, murmur://…, with which `murmur client join` enrolls at its first start |
| `MURMUR_CLIENT_STUDY` | | Study that `murmur client join` adds, like `murmur client enroll --study` |
| `MURMUR_CLIENT_TABLE` | | The site's table for that study |
"""
OTHERS = """
## Both

| Variable | Default | Meaning |
|---|---|---|
| `MURMUR_LOG` | `stderr` | `stdout` sends the log to standard output |
| `MURMUR_BASES` | `~/.cache/murmur/bases` | Folder of [pretrained models](pretrained.md#bases) |
| `MURMUR_URL`, `MURMUR_TOKEN`, `MURMUR_CA` | | Coordinator for commands: address, API token, CA certificate |
"""


def variables() -> str:
    """The page of all environment variables."""
    head = "\n| Variable | Default | Meaning |\n|---|---|---|\n"
    own = (_variable(f"MURMUR_{name}", field) for name, field in CoordinatorSettings.model_fields.items())
    return VARIABLES_HEAD + head + "".join(own) + CLIENT_HEAD + "".join(_client_variables(Settings, VARIABLES)) + OTHERS


def _client_variables(model: type[BaseModel], prefix: str) -> Iterator[str]:
    for name, field in model.model_fields.items():
        if field.exclude:
            continue
        if (table := _table(field)) and table is not Parallel:
            yield from _client_variables(table, "__".join(filter(None, (f"{prefix}{name}", _any_name(field)))) + "__")
        else:
            yield _variable(f"{prefix}{name}", field)


def _variable(name: str, field: FieldInfo) -> str:
    return f"| `{name.upper()}` | {_default(field)} | {_meaning(field)} |\n"


def page(head: str, model: type[BaseModel]) -> str:
    """A page with every setting of a file."""
    return head + "".join(_tables(model, ""))


def _tables(model: type[BaseModel], path: str) -> Iterator[str]:
    inner: list[tuple[str, type[BaseModel]]] = []
    rows: list[str] = []
    for name, field in model.model_fields.items():
        if field.exclude:
            continue
        if table := _table(field):
            inner.append((".".join(filter(None, (path, name, _any_name(field)))), table))
        else:
            rows.append(f"| `{name}` | {_default(field)} | {_meaning(field)} |\n")
    if path:
        yield f"\n## [{path}]\n\n{(model.__doc__ or '').strip().splitlines()[0]}\n"
    yield "\n| Key | Default | Meaning |\n|---|---|---|\n" + "".join(rows)
    for name, table in inner:
        if table is Parallel and model is Settings:
            yield "\n## [parallel]\n\nReplaces the table of a recipe and has [the same keys](recipe.md#parallel).\n"
        else:
            yield from _tables(table, name)


def _table(field: FieldInfo) -> type[BaseModel] | None:
    """The model of a field that is a table, an optional table, or a mapping of tables."""
    for kind in (field.annotation, *get_args(field.annotation)):
        if isinstance(kind, type) and issubclass(kind, BaseModel):
            return kind
    return None


def _any_name(field: FieldInfo) -> str:
    return "NAME" if get_origin(field.annotation) is dict else ""


def _default(field: FieldInfo) -> str:
    if field.is_required():
        return "required"
    value: Any = field.get_default(call_default_factory=True)
    if value is None:
        return ""
    return f"`{toml.value(str(value) if hasattr(value, 'parts') else value)}`"


def _meaning(field: FieldInfo) -> str:
    choices = [choice for kind in (field.annotation, *get_args(field.annotation)) for choice in _choices(kind)]
    said = (field.description or "").replace("|", "\\|")
    if field.annotation is not None and bool in get_args(field.annotation):
        return said
    named = [f"`{toml.value(choice)}`" for choice in dict.fromkeys(choices)]
    return f"{said}. One of {', '.join(named)}" if len(named) > 1 else said


def _choices(kind: Any) -> tuple[Any, ...]:
    return get_args(kind) if get_origin(kind) is Literal else ()


PAGES = {"recipe": (RECIPE, Recipe), "client": (CLIENT, Settings)}

if __name__ == "__main__":
    sys.stdout.write(variables() if sys.argv[1] == "variables" else page(*PAGES[sys.argv[1]]))
