"""Print a client's policy and its status."""

from dataclasses import asdict
from pathlib import Path
from typing import Any

from murmur.clients.checks.status import check_status
from murmur.clients.settings import FILE, SitePolicy, load_settings
from murmur.clients.site.study_assessment import assessment
from murmur.clients.site.totals_question import describe_answer
from murmur.commands.client.check_report import show_finding
from murmur.commands.output import FAILED, out, plain, print_json, print_table
from murmur.engine.task.check_result import Report


def show_policy(directory: Path, *, as_json: bool) -> None:
    """Print each setting of the policy with its meaning and whether it is a default, then what the studies disclose."""
    settings = load_settings(directory)
    policy = settings.policy
    if as_json:
        return print_json(policy.model_dump(mode="json"))

    rows: list[tuple[str, str, str, str | None]] = []
    for name, field in SitePolicy.model_fields.items():
        origin = "" if name in policy.model_fields_set else "default"
        value = getattr(settings if name in ("share_results", "compare_metrics") else policy, name)
        if value != getattr(policy, name):
            origin = "by your answer about totals"
        rows.append((name, _format_setting(value), origin, field.description))
    print_table(f"Policy of {directory / FILE}", ("setting", "value", "", "meaning"), rows)
    out.print(f"\n{plain(describe_answer(settings.share_totals))}", soft_wrap=True)

    for heading, text in assessment(settings):
        out.print(f"\n[bold]{plain(heading)}[/]\n{plain(text)}", soft_wrap=True)


def _format_setting(value: Any) -> str:
    if isinstance(value, dict):
        return ", ".join(sorted(value)) or "none"
    if isinstance(value, tuple):
        return ", ".join(value) or "none"
    return str(value).lower() if isinstance(value, bool) else str(value)


def show_status(directory: Path, *, as_json: bool) -> int:
    """Print this client's status line by line, and return the exit code: 1 if it can't take part."""
    settings = load_settings(directory)
    report = Report((lambda finding: None) if as_json else show_finding)
    takes_part = check_status(settings, report)
    if as_json:
        findings = [asdict(finding) for finding in report.findings]
        print_json(report.to_json() | {"client": settings.name, "findings": findings})
    return 0 if takes_part else FAILED
