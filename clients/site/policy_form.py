"""The site's policy as a form. Saving it changes client.toml and the running agent."""

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from pydantic import ValidationError

from murmur.protocol.encoding import sha256_hex
from murmur.protocol.errors import BadRequest, Conflict, OperatorError
from murmur.protocol.mistakes import mistakes
from murmur.web.text.language import _

from ..agent.agent_state import AgentState
from ..agent.changed_settings import POLICY_AT_START
from ..settings import Settings, SitePolicy, change_settings, load_settings, variables

USUAL_SETTINGS = ("ask", "require_secure", "min_clients", "hours", "timezone")  # the form starts with these settings
REPLACED_BY_ANSWER = ("totals_agreed", "compare_metrics")  # by the site's answer about its totals
CHOICES = {  # of settings that have more values than true and false
    "create_models": ("random", "true", "false"),
    "share_errors": ("place", "true", "false"),
    "share_results": ("false", "ask", "true"),
}
LABELS = {  # for lists, whose descriptions show TOML; pages translate these and the other descriptions
    "hours": "Hours for training, one period per line, such as mon-fri 18:00-07:00. Empty: always",
    "timezone": "Time zone of these hours, such as Europe/Paris. Empty: this machine's",
    "algorithms": "Algorithms that may run here, one per line. * allows all installed ones",
    "code_reviewers": "Sites whose acceptance of offered code counts here, one per line. Each needs a trusted key",
    "trusted": "Keys of other sites, one per line, as name = fingerprint",
}


class PolicyField(NamedTuple):
    """One setting in the form.

    Attributes:
        name: Its key in the policy.
        label: Its description, before translation.
        text: Its current value as text.
        choices: The values to choose from; empty for free text.
        lines: Whether it is a list or a table, with one entry per line.
        fixed: Whether an environment variable sets it, so that the form can't.
    """

    name: str
    label: str
    text: str
    choices: tuple[str, ...]
    lines: bool
    fixed: bool

    @property
    def needs_restart(self) -> bool:
        return self.name in POLICY_AT_START


def policy_fields(policy: SitePolicy) -> list[PolicyField]:
    """Return a field for each setting of the policy, the usual ones first."""
    from_environment = variables().get("policy", {})
    names = sorted(SitePolicy.model_fields, key=lambda name: name not in USUAL_SETTINGS)
    return [_make_field(name, getattr(policy, name), fixed=name in from_environment) for name in names]


def shown_fields(settings: Settings) -> list[PolicyField]:
    """Return the form's fields, without the unused ones that the site's answer about its totals has replaced."""
    replaced = {
        "unanswered": (),
        "yes": (*REPLACED_BY_ANSWER, "share_results"),
    }.get(settings.share_totals, REPLACED_BY_ANSWER)
    unused = {name for name in replaced if not getattr(settings.policy, name)}
    return [field for field in policy_fields(settings.policy) if field.name not in unused]


def _make_field(name: str, value: Any, *, fixed: bool) -> PolicyField:
    """Return the form's field for a setting, with its value as text."""
    label = LABELS.get(name) or SitePolicy.model_fields[name].description or name
    choices = CHOICES.get(name, ("true", "false") if isinstance(value, bool) else ())
    if isinstance(value, dict):
        value = tuple(f"{client} = {key}" for client, key in value.items())

    if isinstance(value, tuple):
        text = "\n".join(value)
    elif choices:
        text = str(value).lower()
    else:
        text = str(value)
    return PolicyField(name, label, text, choices, lines=isinstance(value, tuple), fixed=fixed)


def policy_digest(policy: SitePolicy) -> str:
    """Return a hash of the policy, with which a form states which version it showed."""
    return sha256_hex(policy.model_dump_json().encode())


def save_policy(site: AgentState, form: Mapping[str, str]) -> None:
    """Write the settings that a submitted form has changed to client.toml, and apply them to the running agent.

    Settings that the form lacks, or that an environment variable sets, keep their values. Those in
    `POLICY_AT_START` are saved, but only take effect when the agent restarts.

    Raises:
        Conflict: The policy has changed since the form was shown.
        BadRequest: A value is invalid.
        OperatorError: The file can't be written.
    """
    saved = load_settings(site.settings.directory).policy
    if form.get("digest") != policy_digest(saved):
        raise Conflict(_("The policy has changed since you opened the form. Open it again."))

    old_values = saved.model_dump(mode="json")
    new_values = dict(old_values)
    for field in policy_fields(saved):
        if field.name in form and not field.fixed:
            new_values[field.name] = _parse_field(field, form[field.name].strip())
    try:
        policy = SitePolicy.model_validate(new_values)
    except ValidationError as error:
        raise BadRequest("; ".join(map(str, mistakes(error, SitePolicy)))) from None

    changes = {name: value for name, value in policy.model_dump(mode="json").items() if value != old_values[name]}
    try:
        change_settings(site.settings.directory, ("policy",), changes)
    except OSError as error:
        raise OperatorError(f"cannot write {error.filename}: {error.strerror}") from None
    site.use_policy(policy)


def _parse_field(field: PolicyField, text: str) -> str | list[str] | dict[str, str]:
    """Split a field's text into the list or table that its setting needs. Single values stay text."""
    if not field.lines:
        return text
    lines: list[str] = re.findall(r"\S(?:.*\S)?", text)  # stripped, and without empty ones
    if field.name != "trusted":
        return lines
    entries = (line.partition("=") for line in lines)
    return {client.strip(): key.strip() for client, _equals, key in entries}
