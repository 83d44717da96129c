"""The model card of a version: Markdown with a YAML header for model hubs. It has no client names."""

import base64
import json
from collections.abc import Iterator, Sequence
from typing import Any

from murmur.protocol.errors import OperatorError
from murmur.protocol.evaluation.results import Evaluation
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.profile import TaskProfile
from murmur.protocol.shared_values import value_names
from murmur.protocol.site_code import digest_of, first_run_with, short_hash
from murmur.protocol.tensors import Layout
from murmur.protocol.views.registry import LineageView

from ..paper.evaluation import evaluation_section, select_current_evaluations
from ..paper.parts import Figure
from ..text import labels
from ..text.language import ENGLISH, use_language
from ..text.reasons import translate_reason
from .loaded_code import describe_loaded
from .model_use import use_section
from .settings import RunSettings

UNKNOWN_LICENCE = "unknown"  # model hubs' identifier for an unknown license
MAX_LICENCE_CHARS = 64
FIGURES = "\n<!-- figures -->\n"  # before the images, which end the card


def model_card(
    lineage: LineageView, *, licence: str = "", evaluations: Sequence[Evaluation] = (), layout: Layout | None = None
) -> str:
    """Return the model card of a version, from the coordinator's data.

    Args:
        lineage: The version with its run and its origin.
        licence: An identifier such as apache-2.0, chosen by whoever releases the model.
        evaluations: The evaluations of the version's file, newest first.
        layout: That of the file; None if it was deleted.

    Raises:
        OperatorError: `licence` is not an identifier.
    """
    if licence and (len(licence) > MAX_LICENCE_CHARS or not licence.replace("-", "").replace(".", "").isalnum()):
        raise OperatorError(f"{licence[:80]!r} is not a licence identifier: give one such as apache-2.0")

    current_evaluations = select_current_evaluations(evaluations)
    profile = lineage.run.provenance.profile if lineage.run.provenance else TaskProfile()
    images: list[str] = []  # filled while the lines about the evaluations are generated
    sections = [
        _yaml_header(lineage, licence),
        _introduction(lineage),
        use_section(lineage.file_name, profile, layout),
        _lineage_section(lineage),
        _metrics_section(lineage, current_evaluations),
        _evaluation_sections(current_evaluations, images),
        _privacy_section(lineage),
        _shared_values_note(layout.shared if layout else "", lineage.run.recipe),
        _limits_section(lineage, current_evaluations),
        _licence_section(licence),
    ]
    card = "\n".join(line for section in sections for line in section) + "\n"
    if images:
        card += FIGURES + "\n" + "".join(images)
    return card


def _yaml_header(lineage: LineageView, licence: str) -> Iterator[str]:
    """Yield the lines of the YAML header: the fields that model hubs read, and the known facts under `murmur`."""
    version = lineage.version
    facts: dict[str, Any] = {
        "model": lineage.run.name,
        "task": lineage.run.recipe.task,
        "run": version.run,
        "version": version.n,
        "sha256": version.sha256,
        "parent": version.parent,
        "contributors": lineage.contributors,
        "recipe_sha256": lineage.recipe,
        "code_sha256": lineage.code_sha256 or None,
    }

    yield "---"
    yield f"license: {licence or UNKNOWN_LICENCE}"
    yield f"model_name: {json.dumps(lineage.run.name)}"
    yield "tags: [federated-learning, murmur]"
    yield "murmur:"
    yield from (f"  {name}: {json.dumps(value)}" for name, value in facts.items() if value is not None)
    yield "---"
    yield ""


def _introduction(lineage: LineageView) -> Iterator[str]:
    """Yield the card's title, a paragraph on how the model was made, and its aliases."""
    version = lineage.version
    recipe = lineage.run.recipe
    yield f"# {lineage.run.name}, version {version.n}"
    yield ""

    if not version.n:
        yield f"The model that a run of the task `{recipe.task}` started from. {_describe_first_data(lineage)}"
    elif lineage.run.simulation:
        yield (
            f"A model for the task `{recipe.task}`, trained in a simulation of federated learning: one machine had the "
            f"data of {labels.many(lineage.contributors, 'simulated client')}. "
            f"It came out of round {version.n} of {recipe.total_rounds}."
        )
    else:
        sites = labels.many(lineage.contributors, "site")
        yield (
            f"A model for the task `{recipe.task}`, trained by federated learning: {sites} trained on data "
            "of their own, which stayed where it is, and what they learned was combined. "
            f"It came out of round {version.n} of {recipe.total_rounds}."
        )

    if lineage.aliases:
        yield ""
        yield f"When this card was written, {_list_as_code(lineage.aliases)} pointed at this version."
    yield ""


def _describe_first_data(lineage: LineageView) -> str:
    """Return what is known about the data in a run's first version. Any file may have trained weights."""
    if lineage.origin:
        return f"It is `{lineage.origin}`, and can reveal as much about the data of that run as that version does."
    return "This run has not trained it. Murmur does not know whether any data went into it before."


def _lineage_section(lineage: LineageView) -> Iterator[str]:
    """Yield a table of where the version comes from, with the hashes that let a reader check it.

    Version 0 is the initial model, so it has no rows about training.
    """
    version = lineage.version
    recipe = lineage.run.recipe
    yield "## Lineage"
    yield ""

    rows: list[tuple[str, str]] = [
        ("version", f"{version.n} of the run `{version.run}`"),
        ("SHA-256", f"`{version.sha256}`"),
        ("made from", f"`{version.parent}`" if version.parent else _describe_origin(lineage)),
        ("made", f"{labels.date(version.created_at)} UTC"),
    ]
    if version.n:
        asked = version.contributors + len(version.missing)
        contributors = (
            f"{lineage.contributors} in all rounds up to this one; in this one {version.contributors} of {asked} asked"
        )
        rows += [
            ("contributors", contributors),
            ("training", f"{recipe.strategy.name}; {RunSettings.of(lineage.run).summary()}"),
            ("updates", "simulated" if lineage.run.simulation else _describe_updates(recipe)),
        ]
        if arguments := RunSettings.of(lineage.run).describe_arguments():
            rows.append(("arguments", arguments))
        with use_language(ENGLISH):
            loaded = describe_loaded(lineage.run, lambda sites: labels.many(len(sites), "site"))
        rows += [(label.lower(), text) for label, text in loaded]
        if data := _describe_training_data(lineage):
            rows.append(("data of the run", data))
        if lineage.origin:
            rows.append(("the run started from", f"`{lineage.origin}`"))
    if lineage.creator:
        rows.append(("first model", "created at a site, by the run's code"))
    rows += [
        ("recipe", f"SHA-256 `{lineage.recipe}`"),
        ("code", _describe_code(lineage)),
    ]
    if lineage.manifest:
        rows.append(("manifest of the round", f"SHA-256 `{lineage.manifest}`, checked by `murmur audit verify FILE`"))

    yield from _markdown_table(("", ""), rows)


def _describe_training_data(lineage: LineageView) -> str:
    """Return the runs that first trained on the same rows. A card names no site."""
    parts: list[str] = []
    for name, sites in lineage.run.training_data.items():
        source = f"as in the run `{name}`"
        if first_run_with(name) == lineage.run.id:
            source = "new in this run" if {*sites}.isdisjoint(lineage.run.first_data) else "first used in this run"
        if first_used := lineage.run.data_first_used.get(name):
            source += f" ({first_used})"
        parts.append(f"{source} at {labels.many(len(sites), 'site')}")
    return "; ".join(parts)


def _describe_origin(lineage: LineageView) -> str:
    if lineage.origin:
        return f"`{lineage.origin}`, a version of another run"
    return "nothing: it is what the run started from"


def _describe_updates(recipe: Recipe) -> str:
    if not recipe.secure.on:
        return "plain: the coordinator could read each one"
    if recipe.secure.groups:
        return f"masked: the coordinator could read the sums of {recipe.secure.groups} groups"
    return "masked: the coordinator could read their sum"


def _describe_code(lineage: LineageView) -> str:
    if not lineage.site_code:
        if not lineage.code:
            return "not known; each site trained with the task that it has installed"
        return (
            f"SHA-256 `{lineage.code}` of the task's file with which the run was started; each site trained "
            "with the task that it has installed, which the coordinator does not see"
        )

    description = f"SHA-256 `{lineage.code_sha256}` of the task's files, as the sites reported it"
    other_hashes = sorted({digest_of(code) for code in lineage.other_site_code.values()})
    if other_hashes:
        listed = ", ".join(f"`{sha256}`" for sha256 in other_hashes)
        description += f"; {len(lineage.other_site_code)} of them ran other code: {listed}"
    if lineage.site_code != lineage.run.code:
        description += f"; earlier rounds also ran `{digest_of(lineage.run.code)}`"
    if lineage.code and not lineage.code.startswith(digest_of(lineage.run.code)):
        description += f"; the first model came from other code, `{short_hash(lineage.code)}`"
    return description


def _metrics_section(lineage: LineageView, evaluations: Sequence[Evaluation]) -> Iterator[str]:
    """Yield the metrics that the clients reported for this version, and a note on what their means can hide."""
    yield "## Metrics"
    yield ""
    if lineage.metrics:
        rows: list[tuple[str, ...]] = []
        for metric in lineage.metrics:
            examples = f"{metric.count:,.0f}" if metric.count else "hidden"
            rows.append((metric.name, labels.number(metric.value), examples))
        is_script = lineage.run.is_script
        yield from _markdown_table(("metric", "value", "weight" if is_script else "examples"), sorted(rows))
        if is_script:
            yield (
                "Reported by each site's script. A metric from its test loader is weighted by the test examples, "
                "`train_loss` by the batches, and a single number that the script reports by the training examples."
            )
        elif lineage.run.simulation:
            yield "Measured in the simulation; the mean over the test examples of all its clients."
        else:
            yield (
                "Reported by the sites themselves, each on the data it kept for testing; the mean over all "
                "their examples together. Nobody has checked them."
            )
    else:
        yield "None were reported for this version."

    yield ""

    has_site_results = any(evaluation.by_site for evaluation in evaluations)
    unknown = "" if has_site_results else "single sites or "
    yield (
        f"Fairness: no figures for {unknown}groups of people are known here. A mean can hide that the "
        "model is worse for some of them: each site should measure that on its own data."
    )
    yield ""


def _evaluation_sections(evaluations: Sequence[Evaluation], images: list[str]) -> Iterator[str]:
    """Yield a section for each evaluation, in English, with numbers instead of the sites' names.

    A figure is only a reference in the text. Its definition, a long data URL, is appended to `images` for the end of
    the card.
    """
    sites = dict.fromkeys(site for evaluation in evaluations for site in evaluation.cohort)
    sites |= dict.fromkeys(site for evaluation in evaluations for site in evaluation.totals_withheld_for)
    pseudonyms = {site: f"site {n}" for n, site in enumerate(sites, 1)}

    for evaluation in evaluations:
        # The model that it was compared with is named by its hash.
        renamed = evaluation.model_copy(update={"against_name": f"model {evaluation.against[:12]}"})
        with use_language(ENGLISH):
            section = evaluation_section(renamed, pseudonyms)

        yield f"## Evaluation of {labels.date(evaluation.created_at)} UTC"
        yield ""
        for part in section.parts:
            if isinstance(part, Figure):
                reference = f"figure-{len(images) + 1}"
                encoded_svg = base64.b64encode(part.svg.encode()).decode()
                images.append(f"[{reference}]: data:image/svg+xml;base64,{encoded_svg}\n")
                yield f"![{part.caption}][{reference}]"
                yield ""
            else:
                yield f"{part.caption}:"
                yield ""
                yield from _markdown_table(tuple(part.rows[0]), [tuple(row) for row in part.rows[1:]])
        yield " ".join([*section.notes, *section.warnings, "No noise protects these figures."])
        yield ""


def _privacy_section(lineage: LineageView) -> Iterator[str]:
    """Yield the differential privacy that was spent up to this version, or say why there is no figure."""
    dp = lineage.run.recipe.dp
    yield "## Privacy"
    yield ""

    # `lineage.privacy` is as of this version, and `lineage.run.privacy` as of now. Their `spent` counts the sums,
    # including failed ones.
    if lineage.privacy:
        yield f"Differential privacy: {lineage.privacy.text}, after {labels.many(lineage.privacy.spent, 'sum')}."
        if lineage.privacy.meaning:
            yield _describe_privacy(lineage.privacy.meaning, lineage)
        yield ""
        yield "Assumed:"
        yield ""
        yield from (f"- {_describe_privacy(line, lineage)}" for line in lineage.privacy.assumptions)
        if lineage.run.privacy and lineage.run.privacy != lineage.privacy:
            yield ""
            yield f"Whoever sees the run's later versions as well has: {lineage.run.privacy.text}."
    elif not lineage.version.n:
        yield "This run has spent no privacy on it."
    elif dp.mode == "local" and not lineage.run.simulation:
        yield (
            "Each site added noise while it trained (DP-SGD). The resulting epsilon is in its own ledger, "
            "which the coordinator does not see."
        )
    elif dp.mode == "off":
        yield "No differential privacy: nothing bounds what the model tells of the data that it was trained on."
    else:
        yield "The run adds noise; what it comes to at this version is not known."

    if lineage.origin:
        yield ""
        yield f"What {lineage.origin} had spent before is not part of this."
    yield ""


def _shared_values_note(shared_values: str, recipe: Recipe) -> Iterator[str]:
    """Yield the end of the section on privacy: where the values of `murmur.shared` come from, if there are any."""
    if not shared_values:
        return
    yield "The model's file also has values that describe data. They have no noise, and no epsilon covers them."
    yield ""
    if pooled := value_names(shared_values, is_pooled=True):
        yield f"- From sums over the sites: {_list_as_code(pooled)}."
    if from_sample := value_names(shared_values, is_pooled=False):
        declaration = ", which was declared public" if recipe.dp.public_sample else ""
        yield f"- From the sample that the first model was made with{declaration}: {_list_as_code(from_sample)}."
    yield ""


def _describe_privacy(stored_text: str, lineage: LineageView) -> str:
    with use_language(ENGLISH):
        return translate_reason(stored_text, simulated=lineage.run.simulation is not None)


def _limits_section(lineage: LineageView, evaluations: Sequence[Evaluation]) -> Iterator[str]:
    """Yield a list of caveats: an unfinished run, missing sites, and where the model was measured."""
    yield "## Limits"
    yield ""

    if lineage.version.n and not lineage.run.over:
        yield "- The run had not ended when this card was written."
    if lineage.run.state in ("failed", "stopped"):
        outcome = "failed" if lineage.run.state == "failed" else "was stopped"
        yield f"- The run was not brought to its end: it {outcome}."
    if lineage.run.has_failed_extension:
        yield "- The run got more rounds, and failed before the last of them."
    if missing_count := len(lineage.version.missing):
        verb = "is" if missing_count == 1 else "are"
        yield f"- {labels.many(missing_count, 'site')} asked for this round {verb} not in it."

    evaluated_sites = {site for evaluation in evaluations for site in evaluation.by_site}
    held_out = evaluated_sites & set(lineage.run.recipe.cohort.hold_out)
    if held_out:
        yield f"- It was measured at {labels.many(len(held_out), 'site')} that its run held out of training."
    else:
        yield "- No results are known for single sites that its run held out. It may do worse elsewhere."
    yield "- For what it may be used, and for what not, is stated by whoever releases it, not here."
    yield ""


def _licence_section(licence: str) -> Iterator[str]:
    yield "## Licence"
    yield ""
    yield licence or "Not stated. Whoever releases the model states it; until then nobody else may use it."


def _list_as_code(names: Sequence[str]) -> str:
    one_line_names = (" ".join(name.replace("`", "'").split()) for name in names)  # a value's name may be a column's
    return ", ".join(f"`{name}`" for name in one_line_names)


def _markdown_table(header: tuple[str, ...], rows: list[tuple[str, ...]]) -> Iterator[str]:
    """Yield the lines of a Markdown table, and an empty line after it."""
    yield _markdown_row(header)
    yield f"|{'---|' * len(header)}"
    yield from map(_markdown_row, rows)
    yield ""


def _markdown_row(cells: Sequence[str]) -> str:
    escaped_cells = [cell.replace("|", r"\|") for cell in cells]  # the name of a class or finding may contain one
    return f"| {' | '.join(escaped_cells)} |"
