"""Run a study's analyses from Python: on a coordinator, or over tables on this machine."""

import warnings
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from pydantic import PrivateAttr

from murmur.protocol.errors import NotFound, OperatorError
from murmur.protocol.questions import (
    FitQuestion,
    Question,
    RiskQuestion,
    StatsQuestion,
    SurvivalQuestion,
    question_from_arguments,
)
from murmur.protocol.result_names import candidates, describe_analysis
from murmur.protocol.studies import MIN_SITES, Release, SiteStatus, StudyView
from murmur.protocol.study_results.history import with_history
from murmur.study.runs import Plan, StudyRuns
from murmur.study_results import (
    RegressionResult,
    RiskModelResult,
    StatisticsResult,
    StudyResult,
    SurvivalResult,
    download,
    result_of,
)
from murmur.web.run.wait_log import watch_aloud

if TYPE_CHECKING:
    from murmur import Client
    from murmur.protocol.study_results import RiskKind
    from murmur.protocol.views import RunView
    from murmur.studies.plan import Analysis
    from murmur.studies.site import StudySite
    from murmur.tables.study import Study


class Analyses(ABC):
    """The analyses of a study. Each one waits for its result."""

    @abstractmethod
    def dictionary(self) -> "Study":
        """Return the study's current dictionary."""

    @abstractmethod
    def status(self) -> list[SiteStatus]:
        """Return for each site whether it is ready, and its red and yellow columns."""

    @abstractmethod
    def run(self, analysis: "Analysis", *, name: str = "", timeout_s: float | None = None) -> StudyResult:
        """Run an analysis from `murmur.studies.plan`, and return its result."""

    def unfit_columns(self) -> set[str]:
        """Return the columns that a site lacks or that don't fit there. Analyses of all columns leave them out."""
        return {name for site in self.status() for name in site.red}

    def ask(self, question: Question, *, name: str = "", timeout_s: float | None = None) -> StudyResult:
        """Answer a question of any kind. `stats`, `survival`, `fit` and `fit_risk_model` are shortcuts for this.

        Args:
            question: One of the types in `murmur.protocol.questions`.
            name: The model's name on the coordinator; by default the study's, followed by the kind if it is no
                regression.
            timeout_s: How long to wait for a coordinator's run; by default without limit.

        Returns:
            The statistics, survival curves, regression or risk model.

        Raises:
            OperatorError: The question is invalid or refused, a site is not ready, or the run failed.
            TimeoutError: The run has not ended in time. It continues.
        """
        from murmur.studies.plan import analysis_of

        # Finding the unfit columns reads every local table, and only these questions can default to all columns.
        unfit_columns = self.unfit_columns() if isinstance(question, StatsQuestion | RiskQuestion) else ()
        analysis = analysis_of(self.dictionary(), question, unfit_columns)
        return self.run(analysis, name=name, timeout_s=timeout_s)

    def stats(
        self,
        *,
        by: str = "",
        where: str = "",
        columns: Sequence[str] = (),
        tests: bool = False,
        by_site: bool = False,
        timeout_s: float | None = None,
    ) -> StatisticsResult:
        """Describe columns that have a range or categories, for all rows and for each group.

        Args:
            by: A column with categories, or an expression such as `"cut(age, [65])"`.
            where: A condition for rows, for example `"age >= 65"`.
            columns: The columns to describe; by default all.
            tests: Whether to test each column for differences between the groups.
            by_site: Whether the groups are the sites that share their totals, instead of those of `by`.
            timeout_s: How long to wait for a coordinator's run; by default without limit.

        Returns:
            Counts, means and quartiles by column, and without `by` and `where` also histograms.

        Raises:
            OperatorError: A group is too small, a site is not ready, or the run failed.
            TimeoutError: The run has not ended in time. It continues.
        """
        question = question_from_arguments(
            StatsQuestion, by=by, where=where, columns=columns, tests=tests, by_site=by_site
        )
        return _expect_kind(self.ask(question, timeout_s=timeout_s), StatisticsResult)

    def survival(
        self,
        formula: str,
        *,
        where: str = "",
        event: str = "",
        times: Sequence[float] = (),
        merge_rare: bool = True,
        timeout_s: float | None = None,
    ) -> SurvivalResult:
        """Estimate Kaplan-Meier curves, and compare them with a log-rank test that is stratified by site.

        Args:
            formula: `"Surv(days, died) ~ arm"`, or `"Surv(days, died) ~ 1"` for one curve.
            where: A condition for rows, for example `"age >= 65"`.
            event: The outcome's category that is the event, by code or label; by default the dictionary's.
            times: The times to report. The plot ends at the last one.
            merge_rare: Whether to merge a small group with a neighbour. Otherwise the question is refused.
            timeout_s: How long to wait for a coordinator's run; by default without limit.

        Returns:
            The curves with their intervals, numbers at risk and largest error, and the test.

        Raises:
            OperatorError: The formula is invalid, a group is too small, or a site is not ready.
            TimeoutError: The run has not ended in time. It continues.
        """
        question = question_from_arguments(
            SurvivalQuestion, formula=formula, where=where, event=event, times=times, merge_rare=merge_rare
        )
        return _expect_kind(self.ask(question, timeout_s=timeout_s), SurvivalResult)

    def report(self, to: str | Path, questions: str | Path | Sequence[StudyResult] | None = None) -> list[StudyResult]:
        """Write a report as HTML and Word, with its tables as CSV, its figures as SVG, and `questions.toml`.

        Args:
            to: A new or empty folder.
            questions: A `questions.toml` whose questions are asked again, or results; by default those of `results`.

        Returns:
            The results in the report.

        Raises:
            OperatorError: The folder has files, there is no result, or a question is invalid or refused.
        """
        from murmur.web.paper.questions import read_questions
        from murmur.web.paper.report import report_files

        folder = Path(to)
        if folder.exists() and (folder.is_file() or any(folder.iterdir())):
            raise OperatorError(f"{folder} is not an empty folder: name another one, or delete it")

        results: list[StudyResult] = []
        if questions is None:
            results = self.results()
        elif isinstance(questions, str | Path):
            for number, question in enumerate(read_questions(Path(questions)), 1):
                try:
                    results.append(self.ask(question))
                except OperatorError as error:
                    raise OperatorError(f"question {number} of {questions}: {error}") from None
        else:
            results = [*questions]
        if not results:
            raise OperatorError("there is no result to report: ask a question first, or name a file with --questions")

        folder.mkdir(parents=True, exist_ok=True)
        files = report_files(self.dictionary().name, results, is_local=isinstance(self, LocalStudy))
        for name, content in files.items():
            (folder / name).write_bytes(content)
        return results

    def results(self) -> list[StudyResult]:
        """Return the newest result of each question in the current release. Only a coordinator stores results."""
        return []

    def fit(
        self,
        formula: str,
        *,
        family: str = "auto",
        event: str = "",
        time: str = "",
        where: str = "",
        site_effects: bool = False,
        errors: str = "auto",
        weights: str = "",
        by_site: bool = False,
        merge_rare: bool = True,
        name: str = "",
        timeout_s: float | None = None,
    ) -> RegressionResult:
        """Fit a regression to the complete rows of all sites.

        Args:
            formula: As in R, for example `"ill ~ age * sex + log(crp)"` or `"Surv(days, died) ~ treated"`.
            family: `linear`, `logistic`, `poisson`, `cox` or `risk-ratio`. `auto` is Cox if the outcome has a time,
                logistic if it has two categories, and linear otherwise.
            event: The outcome's category to model, by code or label; by default the dictionary's.
            time: The column with the time until the outcome; by default the study's `time`, for its `event`.
            where: The condition for rows, for example `"age >= 65 & sex == 'f'"`.
            site_effects: Whether each site has its own intercept. The result then also has the heterogeneity.
            errors: `model`, `robust`, `clustered` (by person), `sites` (clustered by site) or `scaled` (for
                overdispersion). `auto` clusters if people have several rows, and is robust for weights and risk ratios.
            weights: A column or an expression that weights the rows.
            by_site: Whether to add the own estimates of the sites that share their totals. This implies site effects.
            merge_rare: Whether to merge a rare level with a neighbour. Otherwise the question is refused.
            name: The model's name on the coordinator; by default the study's.
            timeout_s: How long to wait for a coordinator's run; by default without limit.

        Returns:
            The estimates, and what they are based on.

        Raises:
            OperatorError: The formula is invalid, the event is in doubt, a site is not ready, or there is no estimate.
            TimeoutError: The run has not ended in time. It continues.

        Example:
            ```python
            fit = Client().study("heart").fit("ill ~ age + sex")
            print(fit.paragraph)
            ```
        """
        question = question_from_arguments(
            FitQuestion,
            formula=formula,
            where=where,
            family=family,
            event=event,
            time=time,
            site_effects=site_effects,
            errors=errors,
            weights=weights,
            by_site=by_site,
            merge_rare=merge_rare,
        )
        return _expect_kind(self.ask(question, name=name, timeout_s=timeout_s), RegressionResult)

    def fit_risk_model(
        self,
        kind: "RiskKind",
        formula: str = "",
        *,
        event: str = "",
        hold_out: bool = True,
        options: Mapping[str, float] | None = None,
        name: str = "",
        timeout_s: float | None = None,
    ) -> RiskModelResult:
        """Learn the risk of an outcome with two categories, also from rows with missing values.

        Args:
            kind: `curves`, `trees` or `network`.
            formula: The outcome and the columns to use; by default the study's outcome and all other columns.
            event: The outcome's category to model, by code or label; by default the dictionary's.
            hold_out: Whether to test the model on a fifth of the people.
            options: For trees, values for `rounds`, `together`, `depth`, `rate` or `bins`.
            name: The model's name on the coordinator; by default the study's, followed by the kind.
            timeout_s: How long to wait for a coordinator's run; by default without limit.

        Returns:
            The model, with its area under the ROC curve and the importance of its columns.

        Raises:
            OperatorError: The outcome is unsuitable, a site is not ready, or there are too few rows.
            TimeoutError: The run has not ended in time. It continues.
        """
        question = question_from_arguments(
            RiskQuestion, kind=kind, formula=formula, event=event, hold_out=hold_out, options=options
        )
        return _expect_kind(self.ask(question, name=name, timeout_s=timeout_s), RiskModelResult)


class LocalStudy(Analyses):
    """A study over tables on this machine, each as a separate site. The results equal those of a coordinator.

    Args:
        study: The path of `study.toml`.
        maps: The path of each table's `map.toml`.

    Raises:
        OperatorError: There are fewer than three tables.
    """

    def __init__(self, study: str | Path, maps: Sequence[str | Path]) -> None:
        if len(maps) < MIN_SITES:
            raise OperatorError(
                f"{len(maps)} sites are too few: with fewer than {MIN_SITES}, a site could learn another's sums"
            )
        self._study = Path(study)
        self._maps = [*map(Path, maps)]

    def dictionary(self) -> "Study":
        from murmur.tables.study import load_study

        return load_study(self._study)

    def status(self) -> list[SiteStatus]:
        from murmur.studies.site import site_status

        return [*map(site_status, self._maps)]

    def run(self, analysis: "Analysis", *, name: str = "", timeout_s: float | None = None) -> StudyResult:
        """Simulate an analysis with masked sums, and return its result. `name` and `timeout_s` are unused."""
        from murmur.studies.site import StudySite

        return self._simulate(analysis, [*map(StudySite, self._maps)], secure="real")

    def _simulate(
        self, analysis: Analysis, sites: Sequence[StudySite], secure: Literal["real", "ideal"]
    ) -> StudyResult:
        from murmur.simulation import simulate
        from murmur.studies.plan import most_sums

        clients = {f"site-{number}": site for number, site in enumerate(sites, 1)}
        history = simulate(clients, algorithm=analysis, rounds=most_sums(analysis), secure=secure, progress=False)

        # The result names each site after its map, with the folder if two maps have the same name.
        site_names = [path.stem for path in self._maps]
        if len({*site_names}) < len(site_names):
            site_names = [str(path.with_suffix("")) for path in self._maps]
        result = result_of(history.state_dict()).with_site_labels(dict(zip(clients, site_names, strict=True)))
        return result.with_checks(self.status(), site_names)


class PublishedStudy(StudyView, Analyses):
    """A study on a coordinator, from `Client.study`. Its attributes are of that moment; its methods ask again."""

    _client: Client = PrivateAttr()

    @classmethod
    def of(cls, client: Client, view: object) -> PublishedStudy:
        """Return the study that a coordinator's JSON document describes, whose methods use this client."""
        study = cls.model_validate(view)
        study._client = client
        return study

    @property
    def _study_runs(self) -> StudyRuns:
        return StudyRuns(self._client, self.name, self._client.data_folder)

    def dictionary(self) -> "Study":
        return self._study_runs.dictionary()

    def status(self) -> list[SiteStatus]:
        return self._study_runs.status()

    def unfit_columns(self) -> set[str]:
        return self._study_runs.unfit_columns()

    def runs(self) -> "list[RunView]":
        """Return the runs of the study's analyses, the newest first."""
        return self._study_runs.runs()

    def results(self) -> list[StudyResult]:
        from murmur.web.paper.questions import latest

        runs = self._client.study(self.name).runs_of_release(self.runs())
        return latest([self.result(run.id) for run in runs])

    def release(self, sites: Sequence[str] = ()) -> Release:
        """Freeze the list of sites for further results, and let the sites take in changed rows if there are enough.

        Args:
            sites: The sites; by default all that are ready. Those that you name may have red columns.

        Returns:
            The new release.

        Raises:
            OperatorError: A named site can't take part, or fewer than three are ready.
            Conflict: Results of this release and earlier ones would reveal the sums of one or two sites.
        """
        return self._study_runs.release(sites)

    def start(self, analysis: "Analysis | Plan", *, name: str = "", description: str = "") -> str:
        """Start an analysis without waiting. The first one freezes the list of sites.

        Args:
            analysis: From `murmur.studies.plan`.
            name: The model's name; by default the study's, and for other kinds than regressions also the kind.
            description: The purpose, which sites read before they approve.

        Returns:
            The run's id, for `result`.

        Raises:
            OperatorError: A site is not ready, or lacks a column that the analysis needs.
        """
        plan = analysis if isinstance(analysis, Plan) else Plan.of(analysis)
        return self._study_runs.start(plan, model_name=name, description=description)

    def result(self, run: str = "", *, timeout_s: float | None = None) -> StudyResult:
        """Wait for a run to end, and return its result. `outdated` says whether a later change has outdated it.

        Args:
            run: The run's id; by default that of the newest finished analysis. If the study has answered different
                questions, a warning then says which one this is.
            timeout_s: How long to wait; by default without limit.

        Returns:
            The statistics, survival curves, regression or risk model.

        Raises:
            NotFound: There is no such run.
            OperatorError: The run failed or was stopped.
            TimeoutError: The run has not ended in time. It continues.
        """
        from murmur.web.run.attention import describe_run_state

        if not run:
            run = self._newest_result_run()

        view = self._client.run(run, rounds=0).run
        if not view.over:  # `watch` yields events until the run ends
            for _ in watch_aloud(self._client, run, timeout_s=timeout_s):
                pass
            view = self._client.run(run, rounds=0).run
        if view.state != "finished":
            raise OperatorError(f"{run} {describe_run_state(view)}")

        last_version = self._client.versions(run, limit=1)[0]
        result = result_of(download(self._client, last_version.sha256))
        return with_history(result, view, self._client.study(self.name), self._client.clients())

    def run(self, analysis: "Analysis", *, name: str = "", timeout_s: float | None = None) -> StudyResult:
        return self.result(self.start(analysis, name=name), timeout_s=timeout_s)

    def _newest_result_run(self) -> str:
        """Return the id of the newest finished analysis, with a warning if others answer different questions."""
        runs = candidates(self.runs())
        if not runs:
            raise NotFound(f"{self.name} has no result yet")

        newest = runs[0]
        if len(runs) > 1:
            warnings.warn(
                f"{self.name} has {len(runs)} different results. This is the newest: {describe_analysis(newest)}. "
                f"To keep it, call result({newest.id!r}); runs() lists the others.",
                stacklevel=3,
            )
        return newest.id


def _expect_kind[R: StudyResult](result: StudyResult, kind: type[R]) -> R:
    """Return the result, narrowed to this type for the type checker."""
    assert isinstance(result, kind), "an analysis has a result of its own kind"
    return result
