"""What `murmur coordinator restore` asks an admin to check."""

from pathlib import Path

from murmur.commands.output import out, plain, shell_command
from murmur.coordinator.backup import RestoreReport


def show_checklist(report: RestoreReport, data: Path) -> None:
    """Print who has access again after a restore, and how to continue the runs."""
    if report.known_until is None:  # nothing had happened yet
        return

    steps: list[str] = []
    if report.sites:
        revoke = shell_command("murmur", "coordinator", "revoke", "NAME", "--data", data)
        steps.append(f"These sites may take part: {plain(', '.join(report.sites))}. To revoke one again: {revoke}")
    steps.append("Invite the sites that have enrolled or replaced their key since. They enroll with --new-key.")
    if report.users:
        steps.append(f"These users have access, with their earlier passwords: {plain(', '.join(report.users))}.")
    if report.api_tokens:
        steps.append(f"Valid API tokens: {report.api_tokens}. Revoke those that you have revoked since, in Settings.")
    steps.append("Check the models' aliases and the studies' dictionaries. Repeat lost releases with the same sites.")
    if report.paused_runs:
        resume = shell_command("murmur", "run", "resume", "RUN", "--data", data)
        steps.append(f"These runs are paused: {plain(', '.join(report.paused_runs))}. To continue one: {resume}")

    out.print(f"[bold]Changes after {report.known_until:%Y-%m-%d %H:%M} UTC are lost.[/] Once the coordinator runs:")
    for number, step in enumerate(steps, start=1):
        out.print(f"  {number}. {step}", soft_wrap=True)
