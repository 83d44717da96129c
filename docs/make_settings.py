"""Print the pages of settings.

python docs/make_settings.py recipe > docs/reference/recipe.md
python docs/make_settings.py settings > docs/reference/settings.md
"""

import sys
from collections.abc import Iterator
from typing import Any, Literal, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo

from murmur.clients.settings import Settings as SiteSettings
from murmur.coordinator.settings import Settings as CoordinatorSettings
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.inputs import Feature, InputKind
from murmur.protocol.recipes.training import Parallel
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
[recipe.schema.json](../recipe.schema.json) is for editors. Commands change single settings with `--set train.lr=0.1`.
A table `[tune]` is for [searches](../experiments.md#search-for-settings); runs ignore it.
The table [`[model]`](built-in-tasks.md#the-model-table) is another name of `task_options`.
Recipes serve real runs and simulations alike, so *client* here means a site or a simulated one.

## Where a setting comes from

A setting that you choose wins, even if it equals the default. Otherwise the run takes the value of its task, script or
Flower app, and otherwise the default below. If a task has AdamW at 0.0003, `--set train.lr=0.01` gives AdamW at 0.01.
Another *optimizer* also replaces the task's rate and schedule, which were chosen for that optimizer.

`murmur run show`, the run's page and the model card say what took effect, and where it came from. A clone keeps those
that you chose, and derives the others again.

The coordinator never loads your code. If you start a run without naming the code:

- The site that creates the first model reports the optimizer, batch size and metrics that are written in its code. A
  value that it computes, such as `batch_size=len(rows)`, stays at each site, and is shown as "the task's own". If the
  names of your metrics are computed, list them in `metrics`. Sites that approve runs are asked again if the
  metrics or the batch size change.
- A run from an earlier version takes what that version's run knew about the same code.
- A run from any other file has the default rounds and metrics, and ignores `fallback`. Sites still use their task's
  optimizer and batches.

## What each input supports

Commands refuse the rest before any site trains. Offered code supports what its kind does.

{features}

## Top-level keys
"""
SITE = """# Settings

This page lists the settings of a [site](#site) and of a [coordinator](#coordinator). Each can also be an
[environment variable](#environment-variables). The settings of a run are in its [recipe](recipe.md).

## Site

`murmur client enroll` writes the file `client.toml` into the site's folder. [Run a site](../client.md) explains how to
use its settings.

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

The agent applies an edit from the next round on, and takes no work while it can't read the file. These need a restart,
as its log then says: `name`, `coordinator`, `proxy`, `proxy_ca`, `workdir`, `machines`, `machines_port`, `nodes`,
`[site]`, `[algorithms]`, studies, and the policy's `resume`, `min_people`, `require_padding` and `totals_agreed`.

Relative paths start at the site's folder. A task's option counts as a path if it has a slash or a file extension.
"""
SITE_PARALLEL = "This table replaces that of a recipe, and has [the same keys](recipe.md#parallel)."
COORDINATOR = """
## Coordinator

The coordinator reads the table `[coordinator]` of `murmur.toml` when it starts. It looks for this file in the current
folder, unless `MURMUR_CONFIG` names another. `murmur coordinator init` writes one with every setting, and
[Run a coordinator](../operations.md) explains how to use them.

```toml
# murmur.toml
[coordinator]
data = "/var/lib/murmur"
host = "0.0.0.0"
public_host = "coordinator.example"
```

The common settings are also flags of `murmur coordinator serve`, such as `--public-host` for `public_host`. The keys of
[`oidc`](accounts.md#openid-connect) and [`sinks`](../integrations.md#trackers) are explained on their own pages.
"""
VARIABLES = """
## Environment variables

Every setting can be an environment variable, which is convenient for containers and services. A variable overrides the
file, and a flag overrides both.

To get a variable's name, write the key in capitals after `MURMUR_` for a coordinator, or after `MURMUR_CLIENT_` for a
site. At a site, two underscores separate a table from its key. Write lists and whole tables as JSON.

| Setting | Variable |
|---|---|
| `port` of a coordinator | `MURMUR_PORT=9443` |
| `processes` of a site | `MURMUR_CLIENT_PROCESSES=2` |
| `min_clients` in `[policy]` | `MURMUR_CLIENT_POLICY__MIN_CLIENTS=5` |
| `hours` in `[policy]` | `MURMUR_CLIENT_POLICY__HOURS='["sat,sun"]'` |
| the option `data` in `[tasks.heart]` | `MURMUR_CLIENT_TASKS__HEART__OPTIONS__DATA=/data/patients.csv` |

### Secrets in files

To read a value from a file, such as a mounted secret, add `_FILE` to the variable's name and give the file's path:
`MURMUR_DATABASE_PASSWORD_FILE=/run/secrets/database`. This also works for `MURMUR_TOKEN` and for the keys of S3, such
as `AWS_SECRET_ACCESS_KEY_FILE`.

A task's option whose name ends in `_file` would be mistaken for such a variable. Set it as part of the whole table:
`MURMUR_CLIENT_TASKS__HEART__OPTIONS='{"label_file": "labels.csv"}'`.

### Variables without a setting

| Variable | Default | Meaning |
|---|---|---|
| `MURMUR_CONFIG` | `murmur.toml` | The file with the coordinator's settings. |
| `MURMUR_URL` | | The coordinator's address, for commands and `murmur.Client` on another machine. |
| `MURMUR_TOKEN` | | Their [API token](../users.md#api-tokens). |
| `MURMUR_CA` | | The path of the coordinator's CA certificate, if their machine doesn't trust it. |
| `MURMUR_CLIENT_DIR` | `murmur-client` | The site's folder, like `--dir`. |
| `MURMUR_CLIENT_JOIN` | | An invitation, `murmur://…`, with which `murmur client join` enrolls at its first start. |
| `MURMUR_CLIENT_STUDY` | | A study that `murmur client join` adds, like `murmur client enroll --study`. |
| `MURMUR_CLIENT_TABLE` | | The site's table for that study. |
| `MURMUR_LOG` | `stderr` | With `stdout`, a coordinator or an agent logs to standard output. |
| `MURMUR_BASES` | `~/.cache/murmur/bases` | The folder of [pretrained models](built-in-tasks.md#bases). |
"""


def recipe_page() -> str:
    """The page with every setting of a recipe."""
    return RECIPE.format(features=_feature_table()) + "".join(_sections(Recipe, path="", heading="##"))


def settings_page() -> str:
    """The page with every setting of a site and of a coordinator, and the environment variables."""
    site = SITE + "".join(_sections(SiteSettings, path="", heading="###"))
    coordinator = COORDINATOR + _key_table(CoordinatorSettings.model_fields)
    return site + coordinator + VARIABLES


def _sections(model: type[BaseModel], path: str, heading: str) -> Iterator[str]:
    """Yield the keys of a TOML table, then a section for each table in it. `heading` is the sections' Markdown mark."""
    keys: dict[str, FieldInfo] = {}
    inner_tables: dict[str, type[BaseModel]] = {}
    for name, field in model.model_fields.items():
        if field.exclude or field.json_schema_extra == {"deprecated": True}:
            continue
        if table := _table(field):
            inner_path = ".".join(filter(None, (path, name, _any_name(field))))
            inner_tables[inner_path] = table
        else:
            keys[name] = field

    if path:
        summary = (model.__doc__ or "").strip().splitlines()[0]
        yield f"\n{heading} [{path}]\n\n{summary}\n"
    yield _key_table(keys)

    for inner_path, table in inner_tables.items():
        if table is Parallel and model is SiteSettings:
            yield f"\n{heading} [{inner_path}]\n\n{SITE_PARALLEL}\n"
        else:
            yield from _sections(table, inner_path, heading)


def _feature_table() -> str:
    rows = [["", *(kind.noun for kind in InputKind)], ["---"] * (1 + len(InputKind))]
    for feature in Feature:
        rows.append([feature.value, *("yes" if kind.supports(feature) else "no" for kind in InputKind)])
    for key in ("train.epochs", "train.lr", "train.batch_size", "train.optimizer"):
        rows.append([f"`{key}`", *("ignored" if key in kind.ignored_settings else "yes" for kind in InputKind)])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def _key_table(fields: dict[str, FieldInfo]) -> str:
    rows = [f"| `{name}` | {_default(field)} | {_meaning(field)} |\n" for name, field in fields.items()]
    return "\n| Key | Default | Meaning |\n|---|---|---|\n" + "".join(rows)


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
    in_schema = field.json_schema_extra if isinstance(field.json_schema_extra, dict) else {}
    value: Any = in_schema.get("default", field.get_default(call_default_factory=True))
    if value is None:
        return ""
    return f"`{toml.value(str(value) if hasattr(value, 'parts') else value)}`"


def _meaning(field: FieldInfo) -> str:
    choices = [choice for kind in (field.annotation, *get_args(field.annotation)) for choice in _choices(kind)]
    said = (field.description or "").replace("|", "\\|")
    if get_origin(field.annotation) is dict or bool in get_args(field.annotation):
        return said
    named = [f"`{toml.value(choice)}`" for choice in dict.fromkeys(choices)]
    return f"{said}. One of {', '.join(named)}" if len(named) > 1 else said


def _choices(kind: Any) -> tuple[Any, ...]:
    return get_args(kind) if get_origin(kind) is Literal else ()


PAGES = {"recipe": recipe_page, "settings": settings_page}

if __name__ == "__main__":
    sys.stdout.write(PAGES[sys.argv[1]]())
