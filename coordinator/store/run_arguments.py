"""The arguments and the data with which a run's sites have trained, as a part of the run's facts."""

from collections.abc import Collection, Mapping
from typing import Any

from murmur.protocol.arguments import UNSET, is_same_value
from murmur.protocol.reasons import Why
from murmur.protocol.script_warnings import MAX_WARNINGS
from murmur.protocol.site_code import MAX_LISTED_FILES, RanWith, ScriptEpsilon
from murmur.protocol.views import PrivacyView

from .run_facts import RunFacts, SitesByValue

BySite = dict[str, dict[str, Any]]


def facts_from_report(facts: RunFacts, site: str, report: RanWith, of_run: Collection[str]) -> RunFacts:
    """Return the facts that a site's newest report changes. The run itself may change its arguments `of_run`."""
    by_site = _by_site(facts)
    changed: dict[str, list[str]] = {**facts.get("changed_arguments", {})}
    for name, value in by_site.get(site, {}).items():
        if name not in of_run and not is_same_value(value, report.arguments.get(name, value)):
            changed[name] = sorted({*changed.get(name, ()), site})

    if report.arguments:
        by_site[site] = report.arguments
    shrunk = {*facts.get("shrunk", ()), *([site] if report.has_shrunk else [])}
    unprotected = {*facts.get("unprotected", ()), *([site] if report.is_unprotected else [])}
    sites_by_data = {**facts.get("training_data", {})}
    if report.training_data:
        sites_by_data[report.training_data] = sorted({*sites_by_data.get(report.training_data, ()), site})
    epsilons = facts.get("epsilons", {}) | ({site: report.epsilon.model_dump()} if report.epsilon else {})
    known_settings = facts.get("training_settings", {})
    has_settings = _count_entries(known_settings, site) > 0  # a later stage may have another optimizer at all sites
    return RunFacts(
        training_settings=known_settings if has_settings else _with_values(known_settings, site, report.settings),
        libraries=_with_values(facts.get("libraries", {}), site, report.libraries),
        files=_with_values(facts.get("files", {}), site, report.files),
        modules=_with_values(facts.get("modules", {}), site, report.modules),
        first_data=sorted({*facts.get("first_data", ()), *([site] if report.is_first_data else [])}),
        warnings=_with_warnings(facts.get("warnings", []), site, report),
        epsilons=epsilons,
        arguments=_grouped(by_site),
        changed_arguments=changed,
        shrunk=sorted(shrunk),
        unprotected=sorted(unprotected),
        training_data=sites_by_data,
    )


def argument_fields(facts: RunFacts) -> dict[str, Any]:
    """Return the fields of a `RunView` that come from these reports."""
    groups = facts.get("arguments", [])
    common: dict[str, Any] = {}
    differing: dict[str, dict[str, Any]] = {}
    for name in dict.fromkeys(name for group in groups for name in group["values"]):
        values = [group["values"].get(name, UNSET) for group in groups]
        if all(is_same_value(value, values[0]) for value in values):
            common[name] = values[0]
        else:
            differing[name] = {site: values.get(name, UNSET) for site, values in sorted(_by_site(facts).items())}
    return {
        "arguments": common,
        "other_arguments": differing,
        "changed_arguments": facts.get("changed_arguments", {}),
        "shrunk": facts.get("shrunk", ()),
        "unprotected": facts.get("unprotected", ()),
        "script_warnings": facts.get("warnings", ()),
        "training_data": facts.get("training_data", {}),
        "data_first_used": facts.get("data_first_used", {}),
        "first_data": facts.get("first_data", ()),
        **{name: facts.get(name, {}) for name in ("training_settings", "libraries", "files", "modules")},
    }


def script_privacy(facts: RunFacts) -> PrivacyView | None:
    """Return the most that a site has spent with Opacus; None if no site has reported that."""
    by_site = {site: ScriptEpsilon.model_validate(spent) for site, spent in facts.get("epsilons", {}).items()}
    if not by_site:
        return None
    values = [spent.value for spent in by_site.values() if spent.value is not None]
    return PrivacyView(
        value=max(values) if len(values) == len(by_site) else None,
        delta=max(spent.delta for spent in by_site.values()),
        unit="example",
        accountant="pld",
        spent=max(spent.rounds for spent in by_site.values()),
        meaning=Why.SCRIPT_NOISE(sites=", ".join(sorted(by_site))),
        assumptions=(Why.EACH_ROW(), Why.ONLY_TRAINING()),
    )


def _with_warnings(known: list[dict[str, Any]], site: str, report: RanWith) -> list[dict[str, Any]]:
    """Add a site to each of its warnings. It can't have more than `MAX_WARNINGS`, however often it reports."""
    sites_by_warning = {(each["code"], each["place"]): {*each["sites"]} for each in known}
    for warning in report.warnings:
        if sum(site in sites for sites in sites_by_warning.values()) < MAX_WARNINGS:
            sites_by_warning.setdefault((warning.code, warning.place), set()).add(site)
    return [{"code": code, "place": place, "sites": sorted(sites)} for (code, place), sites in sites_by_warning.items()]


def _with_values(known: SitesByValue, site: str, values: Mapping[str, str]) -> SitesByValue:
    """Add a site to each of its values, and leave it at its earlier ones. It can't add them without end."""
    if _count_entries(known, site) > 2 * MAX_LISTED_FILES:
        return known
    changed = {**known}
    for name, value in values.items():
        by_value = known.get(name, {})
        changed[name] = by_value | {value: sorted({*by_value.get(value, ()), site})}
    return changed


def _count_entries(known: SitesByValue, site: str) -> int:
    return sum(site in sites for by_value in known.values() for sites in by_value.values())


def _by_site(facts: RunFacts) -> BySite:
    return {site: group["values"] for group in facts.get("arguments", ()) for site in group["sites"]}


def _grouped(by_site: BySite) -> list[dict[str, Any]]:
    groups: list[dict[str, Any]] = []
    for site, values in sorted(by_site.items()):
        group = next((group for group in groups if group["values"] == values), None)
        if group is None:
            groups.append({"values": values, "sites": [site]})
        else:
            group["sites"].append(site)
    return groups
