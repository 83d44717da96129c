"""A script with Opacus at real sites: its noise is secret, and the sites' ledgers count it."""

from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from opacus.accountants import PRVAccountant

from murmur.clients.settings import change_settings
from murmur.clients.site.privacy_ledger import FILE, SiteLedger

from .project import NAMES, SCRIPT, Project, new_project

pytestmark = pytest.mark.slow

PRIVATE = (
    SCRIPT.replace("args = parser", 'parser.add_argument("--noise", type=float, default=1.5)\nargs = parser')
    .replace("), 1000)", "), 10)\ntorch.manual_seed(0)")
    .replace("model.rates = torch.nn.Parameter(torch.zeros(1))\n", "")
    .replace("(loss - model.rates)", "loss")
    .replace(
        "for epoch in",
        """import opacus
engine = opacus.PrivacyEngine()
model, optimizer, loader = engine.make_private(
    module=model, optimizer=optimizer, data_loader=loader, noise_multiplier=args.noise, max_grad_norm=1.0
)
for epoch in""",
    )
    .replace("    for inputs, targets in", "    torch.manual_seed(epoch)\n    for inputs, targets in")
    + 'open(args.data + ".steps", "w").write(str(sum(steps for *_, steps in engine.accountant.history)))\n'
)


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    with new_project(tmp_path) as project:
        yield project


def ledger_of(project: Project, name: str) -> SiteLedger:
    return SiteLedger(project.sites.folder / name / FILE)


def epsilon_of_opacus(steps: int) -> float:
    accountant = PRVAccountant()
    accountant.history = [(1.5, 1 / 6, steps)]
    return accountant.get_epsilon(1e-5)


def set_policy(project: Project, **policy: object) -> None:
    for name in NAMES:
        project.sites.end(name)
        change_settings(project.sites.folder / name, ("policy",), policy)
        project.sites.start_agent(name)


@pytest.mark.filterwarnings("ignore:Optimal order", "ignore::RuntimeWarning")
def test_the_noise_is_secret_and_the_run_shows_what_opacus_counts_also_after_a_restart(project: Project):
    project.install(PRIVATE)
    first, second = (project.train("--strategy", "auto") for _ in range(2))
    assert not np.allclose(*(project.weights(run.id)["_module.0.weight"] for run in (first, second)), atol=1e-3)
    assert first.privacy.value == pytest.approx(epsilon_of_opacus(12), abs=0.1)
    assert "can subtract" not in (project.sites.folder / "a.log").read_text()

    resumed = project.finished(project.client.resume_run(first.id, rounds=3).run.id)  # the scripts start again
    assert resumed.privacy.value == pytest.approx(epsilon_of_opacus(18), abs=0.1)
    project.sites.until(lambda: Path(f"{project.data('a')}.steps").read_text() == "18", "the script's end")
    assert [charge.event.count for charge in ledger_of(project, "a").of_run(first.id)] == [6, 6, 6]

    card = project.client.card(first.id, 3)
    assert f"epsilon {resumed.privacy.value:.3g} at delta 1e-05" in card and "but not metrics" in card


@pytest.mark.release
def test_steps_after_the_end_of_a_round_are_charged_with_the_next(project: Project):
    project.install(
        PRIVATE.replace("for inputs, targets in loader:", "for inputs, targets in chain(loader, loader):").replace(
            "import opacus", "import opacus\nfrom itertools import chain"
        )
    )
    run = project.train()
    assert sum(charge.event.count for charge in ledger_of(project, "a").of_run(run.id)) == 24


@pytest.mark.release
def test_a_sites_budget_holds_whatever_a_run_sets(project: Project):
    project.install(PRIVATE)
    for name in NAMES:
        project.staff(name, "task", "args", "risk", "--open", "noise")
    set_policy(project, epsilon=3.0)
    project.sites.until(lambda: all("noise" in str(site.info) for site in project.client.clients()), "the sites")

    run = project.train()
    assert run.privacy.value < 3 and not project.client.run(run.id).metrics
    for noise in (0, 0.5):
        assert project.admin("run", "start", project.sites.recipe, "--set", f"args.noise={noise}", "--watch").code
        assert project.newest().version == 0
    assert len([charge for charge in ledger_of(project, "a").charges() if charge.state == "left"]) == 2


@pytest.mark.release
@pytest.mark.parametrize(
    "source", [SCRIPT + "# make_private", PRIVATE.replace("model, optimizer, loader =", "model, _, loader =")]
)
def test_a_script_whose_steps_have_no_noise_is_refused_by_a_site_that_requires_it(project: Project, source: str):
    project.install(source.replace("optimizer.zero_grad()", "model.zero_grad()"))
    set_policy(project, require_dp=True)
    done = project.admin("run", "start", project.sites.recipe, "--watch")
    assert done.code and "differential privacy" in " ".join((done.out + done.err).split())
    assert project.newest().version == 0
