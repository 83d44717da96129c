"""The arguments with which a run's sites have started its script, as a part of the run's `task_code`.

"arguments" has each set of values with the sites that use it. "changed_arguments" has, by name, the sites that have
changed one during the run. "shrunk" has the sites whose data has shrunk sharply.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from murmur.protocol.arguments import UNSET, is_same_value
from murmur.protocol.site_code import RanWith

BySite = dict[str, dict[str, Any]]


def with_report(task_code: Mapping[str, Any], site: str, report: RanWith, of_run: Collection[str]) -> dict[str, Any]:
    """Return a run's `task_code` with a site's newest report. The run itself may change its arguments `of_run`."""
    by_site = _by_site(task_code)
    changed: dict[str, list[str]] = {**task_code.get("changed_arguments", {})}
    for name, value in by_site.get(site, {}).items():
        if name not in of_run and not is_same_value(value, report.arguments.get(name, value)):
            changed[name] = sorted({*changed.get(name, ()), site})

    if report.arguments:
        by_site[site] = report.arguments
    shrunk = {*task_code.get("shrunk", ()), *([site] if report.has_shrunk else [])}
    return {**task_code, "arguments": _grouped(by_site), "changed_arguments": changed, "shrunk": sorted(shrunk)}


def argument_fields(task_code: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a `RunView` that come from these reports."""
    groups: list[dict[str, Any]] = task_code.get("arguments", [])
    common: dict[str, Any] = {}
    differing: dict[str, dict[str, Any]] = {}
    for name in dict.fromkeys(name for group in groups for name in group["values"]):
        values = [group["values"].get(name, UNSET) for group in groups]
        if all(is_same_value(value, values[0]) for value in values):
            common[name] = values[0]
        else:
            differing[name] = {site: values.get(name, UNSET) for site, values in sorted(_by_site(task_code).items())}
    return {
        "arguments": common,
        "other_arguments": differing,
        "changed_arguments": task_code.get("changed_arguments", {}),
        "shrunk": task_code.get("shrunk", ()),
    }


def _by_site(task_code: Mapping[str, Any]) -> BySite:
    return {site: group["values"] for group in task_code.get("arguments", ()) for site in group["sites"]}


def _grouped(by_site: BySite) -> list[dict[str, Any]]:
    groups: list[dict[str, Any]] = []
    for site, values in sorted(by_site.items()):
        group = next((group for group in groups if group["values"] == values), None)
        if group is None:
            groups.append({"values": values, "sites": [site]})
        else:
            group["sites"].append(site)
    return groups
