"""Headings and captions that say which analysis of which rows a table or figure shows, in the reader's language."""

from murmur.protocol.study_results import RISK_TITLES, Fit, Model, Result, RiskFit, Summary, SurvivalCurves

from ..charts.forest import sample_text
from ..text.language import _, many
from .wording import effect_labels, enumeration

MOST_TERMS_IN_TITLE = 6


def title(result: Result) -> str:
    """Return a result's heading: the analysis, for a regression how it treats the sites, and the filter."""
    if isinstance(result, Summary) and result.by:
        analysis = _("Characteristics by {group}", group=result.label(result.by))
    elif isinstance(result, Summary) and result.by_site and result.groups:
        analysis = _("Characteristics by site")
    elif isinstance(result, Summary):
        analysis = _("Characteristics")
    elif isinstance(result, SurvivalCurves):
        groups = [result.label(result.by)] if result.by else []
        analysis = _("{subject}: {model}", subject=_("Kaplan-Meier curves"), model=_outcome_by(result, groups))
    elif isinstance(result, Fit):
        terms = [*effect_labels(result).values()]
        analysis = _("{subject}: {model}", subject=_capitalized(model_name(result)), model=_outcome_by(result, terms))
    else:
        assert isinstance(result, RiskFit)
        analysis = _("{model} for {outcome}", model=_(RISK_TITLES[result.kind]), outcome=result.outcome_text)
    return with_filter(analysis, result)


def summary_caption(summary: Summary) -> str:
    """Return the caption of a paper's "Table 1"."""
    return _with_sample(title(summary), summary)


def survival_caption(result: SurvivalCurves, subject: str) -> str:
    """Return a caption that continues `subject` with the groups, the filter and the sample."""
    if result.by:
        subject = _("{subject}, by {group}", subject=subject, group=result.label(result.by))
    return _with_sample(with_filter(subject, result), result)


def effects_caption(fit: Fit) -> str:
    """Return a caption such as "Odds ratios for Death: logistic regression with site effects (n = 658, …)"."""
    effects = _("{effect}s for {outcome}", effect=_(fit.effect), outcome=fit.outcome_text)
    return _with_sample(regression_caption(fit, _capitalized(effects)), fit)


def regression_caption(fit: Fit, subject: str) -> str:
    """Return a caption that continues `subject` with the kind of regression and its filter."""
    return with_filter(_("{subject}: {model}", subject=subject, model=model_name(fit)), fit)


def model_caption(model: Fit | RiskFit, subject: str) -> str:
    """Return a caption that continues `subject` with the model's outcome, its kind, its filter and its sample."""
    subject = _("{subject} for {outcome}", subject=subject, outcome=model.outcome_text)
    if isinstance(model, Fit):
        return _with_sample(regression_caption(model, subject), model)
    return _with_sample(_("{subject}: {model}", subject=subject, model=_(RISK_TITLES[model.kind]).lower()), model)


def flow_caption(result: Result) -> str:
    """Return the caption of the flow chart of a result that has a filter."""
    return _with_sample(_("Flow chart of the rows where {condition}", condition=result.where_text), result)


def calibration_caption(subject: str, *, has_intervals: bool) -> str:
    """Return `subject` with a sentence that explains a calibration plot's points and bars."""
    if has_intervals:
        return _("{subject}. Points are groups by predicted risk, with 95 % Wilson intervals.", subject=subject)
    return _(
        "{subject}. Points are groups by predicted risk. They have no intervals, because people have several rows.",
        subject=subject,
    )


def model_name(fit: Fit) -> str:
    """Return the kind of regression and how it treats the sites, as in "Cox regression stratified by site"."""
    name = f"{fit.family_title} regression"  # catalogues have this text for each family
    model = _(name)
    if fit.strata:
        return _(
            "{model} stratified by site and by {strata}", model=model, strata=enumeration([*map(fit.label, fit.strata)])
        )
    if fit.site_effects:
        return _("{model} with site effects", model=model)
    if fit.time:
        return _("{model} stratified by site", model=model)
    return _("{model} without site effects", model=model)


def _outcome_by(model: Model, terms: list[str]) -> str:
    """Return a model's outcome and what it is related to, as in "Death by Treatment and Age"."""
    if not terms:
        return model.outcome_text
    if len(terms) > MOST_TERMS_IN_TITLE:
        named_terms = terms[: MOST_TERMS_IN_TITLE - 1]
        terms = [*named_terms, many(len(terms) - len(named_terms), "other term")]
    return _("{outcome} by {terms}", outcome=model.outcome_text, terms=enumeration(terms))


def with_filter(text: str, result: Result) -> str:
    """Return the text, followed by the result's filter in labels if it has one."""
    return _("{subject}, where {condition}", subject=text, condition=result.where_text) if result.where else text


def _with_sample(text: str, result: Result) -> str:
    return f"{text} ({sample_text(result)})"


def _capitalized(text: str) -> str:
    """Return the text with a capital first letter. Unlike `str.capitalize`, this keeps the other capitals."""
    return text[:1].upper() + text[1:]
