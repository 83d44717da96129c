"""The form's sections for a script: its own arguments, instead of the settings that it ignores."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from murmur.protocol.arguments import ARGUMENTS, Argument, is_name
from murmur.protocol.offers import Offer
from murmur.protocol.recipes.inputs import InputKind
from murmur.protocol.recipes.site_arguments import open_at_any
from murmur.protocol.recipes.sites import kind_at_sites
from murmur.protocol.system.declared_arguments import declarations_in_offer
from murmur.protocol.task_references import names_script
from murmur.protocol.views import ClientView

from ..text.language import _
from .recipe_form import ARGUMENTS_SECTION, PRESETS, Field, FormSection, form_sections

# A script's epochs are one of its arguments.
HIDDEN_SETTINGS = (*InputKind.SCRIPT.ignored_settings, "train.total_epochs")


def sections_for(
    task: str, offer: Offer | None, clients: Sequence[ClientView], texts: Mapping[str, str], wrong: Collection[str]
) -> tuple[FormSection, ...]:
    """Return the form's sections for a task.

    Args:
        texts: What has been entered so far. An argument with a text keeps its field.
        wrong: The keys of the fields with errors, which are never hidden.
    """
    sites = _sites_with(task, clients)
    is_script = runs_script(task, offer, clients)
    entered = [key.removeprefix(ARGUMENTS) for key, text in texts.items() if key.startswith(ARGUMENTS) and text]
    if not is_script and not entered:
        return form_sections()

    arguments = open_at_any(sites, task)
    if offer:
        arguments |= {name: declared.argument for name, declared in declarations_in_offer(offer).by_name.items()}
    arguments |= {name: Argument(name=name) for name in entered if name not in arguments and is_name(name)}
    fields = tuple(_field_of(argument, texts.get(ARGUMENTS + name, "")) for name, argument in arguments.items())
    of_script = FormSection(key=ARGUMENTS_SECTION, title=_("Arguments of the script"), help="", fields=fields)

    hidden = {*HIDDEN_SETTINGS} - {*wrong} if is_script else set[str]()
    if is_script and not texts.get("rounds"):  # they follow from its epochs, unless a clone or a recipe has set them
        hidden |= {"rounds"} - {*wrong}
    basic, *others = (
        replace(section, fields=tuple(field for field in section.fields if field.key not in hidden))
        for section in form_sections()
    )
    return (basic, of_script, *(section for section in others if section.fields))


def presets_for(is_script: bool) -> Mapping[str, Mapping[str, str]]:
    """Return the presets that work. A script has its own length, and takes its own steps."""
    if not is_script:
        return PRESETS
    presets: dict[str, Mapping[str, str]] = {}
    for name, changes in PRESETS.items():
        settings = {key: text for key, text in changes.items() if key not in (*HIDDEN_SETTINGS, "rounds")}
        if settings and settings.get("dp.mode") != "local":
            presets[name] = settings
    return presets


def runs_script(task: str, offer: Offer | None, clients: Sequence[ClientView]) -> bool:
    return names_script(offer.reference) if offer else is_script_at(task, clients)


def is_script_at(task: str, clients: Sequence[ClientView]) -> bool:
    return kind_at_sites(task, _sites_with(task, clients)) is InputKind.SCRIPT


def _sites_with(task: str, clients: Sequence[ClientView]) -> list[ClientView]:
    return [client for client in clients if client.state == "active" and task in client.info.get("tasks", ())]


def _field_of(argument: Argument, text: str) -> Field:
    choices = tuple(map(str, argument.choices))
    kind = "number" if argument.kind in ("int", "float") else "text"
    if choices and text in ("", *choices):
        kind = "choice"
    default = "" if argument.default is None else str(argument.default)
    return Field(path=("args", argument.name), help="", kind=kind, default=default, choices=choices)
