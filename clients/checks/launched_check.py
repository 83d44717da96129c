"""The part of a site's check that runs behind its launcher, where the trainer's packages, data and GPUs are."""

import base64
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from murmur.engine.task.check_result import CheckResult, Report, red
from murmur.protocol.recipe import parse_recipe

from ..launcher.pipes import AgentPipes
from ..offers.requirements import unmet
from ..settings import TaskEntry
from .site_check import SiteUnderCheck, check_world_size, inspect, train, was_inspected


def answer_check(agent: AgentPipes, request: Mapping[str, Any], ranks: int) -> None:
    """Inspect a task and perhaps train it, as `site_check.start_check` asks, and send each result.

    `ranks` is the number of processes that the launcher has started, or 0 if this one would fork them.
    """
    folder = Path(request["folder"])
    picture = folder / "picture.png"
    site = SiteUnderCheck(
        entry=TaskEntry.model_validate(request["task"]),
        recipe=parse_recipe(request["recipe"]),
        ranks=ranks or request["processes"],
        limit=request["limit"],
        show=request["show"],
        picture=picture,
    )

    def send(finding: CheckResult) -> None:
        if finding.subject == "picture" and picture.exists():
            finding = replace(finding, picture=base64.b64encode(picture.read_bytes()).decode())
        agent.send({"finding": finding.to_json()})

    missing = unmet(request["requirements"])
    agent.send({"hello": {"missing": missing}})
    report = Report(send, on_activity=lambda activity: agent.send({"activity": activity}))
    if missing:
        report.add(red("packages", f"missing: {', '.join(missing)}", "install them, and check the code again"))
    elif check_world_size(site, report):
        inspect(site, report, folder)
        if request["trains"] and was_inspected(report):
            train(site, report, folder)
    agent.send({"facts": report.facts})
