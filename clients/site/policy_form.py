"""The site's policy as a form. Saving it changes client.toml and the running agent."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from pydantic import ValidationError

from murmur.protocol.encoding import sha256_hex
from murmur.protocol.errors import BadRequest, Conflict, OperatorError
from murmur.protocol.mistakes import mistakes
from murmur.web.text.language import _

from ..agent.agent_state import AT_START, AgentState
from ..settings import SitePolicy, change_settings, load_settings, variables

FIRST = ("ask", "require_secure", "min_clients", "hours", "timezone")
WORDS = {
    "create_models": ("random", "true", "false"),
    "share_errors": ("place", "true", "false"),
    "share_results": ("false", "ask", "true"),
}
LABELS = {  # for lists, whose descriptions show TOML; pages translate these and the other descriptions
    "hours": "Hours for training, one period per line, such as mon-fri 18:00-07:00. Empty: always",
    "timezone": "Time zone of these hours, such as Europe/Paris. Empty: this machine's",
    "algorithms": "Algorithms that may run here, one per line. * allows all installed ones",
    "trusted": "Keys of other clients, one per line, as name = fingerprint",
}


class PolicyField(NamedTuple):
    """lines: it is a list or a table. fixed: an environment variable sets it."""

    name: str
    label: str
    text: str
    choices: tuple[str, ...]
    lines: bool
    fixed: bool

    @property
    def needs_restart(self) -> bool:
        return self.name in AT_START


def policy_fields(policy: SitePolicy) -> list[PolicyField]:
    """All settings, the usual ones first."""
    fields = list[PolicyField]()
    fixed = variables().get("policy", {})
    for name in sorted(SitePolicy.model_fields, key=lambda n: n not in FIRST):
        value: Any = getattr(policy, name)
        label = LABELS.get(name) or SitePolicy.model_fields[name].description or name
        choices = WORDS.get(name, ("true", "false") if isinstance(value, bool) else ())
        if isinstance(value, dict):
            value = tuple(f"{client} = {key}" for client, key in value.items())
        text = "\n".join(value) if isinstance(value, tuple) else str(value).lower() if choices else str(value)
        fields.append(PolicyField(name, label, text, choices, isinstance(value, tuple), name in fixed))
    return fields


def policy_digest(policy: SitePolicy) -> str:
    return sha256_hex(policy.model_dump_json().encode())


def save_policy(site: AgentState, form: Mapping[str, str]) -> None:
    """Raises BadRequest for invalid values, and Conflict if the file has changed since the form was shown."""
    saved = load_settings(site.settings.directory).policy
    if form.get("digest") != policy_digest(saved):
        raise Conflict(_("The policy has changed since you opened the form. Open it again."))
    values = before = saved.model_dump(mode="json")
    for field in (field for field in policy_fields(saved) if field.name in form and not field.fixed):
        text = form[field.name].strip()
        value: Any = re.findall(r"\S(?:.*\S)?", text) if field.lines else text
        if field.name == "trusted":
            value = {client.strip(): key.strip() for client, _equals, key in (line.partition("=") for line in value)}
        values = values | {field.name: value}
    try:
        policy = SitePolicy.model_validate(values)
    except ValidationError as error:
        raise BadRequest("; ".join(map(str, mistakes(error, SitePolicy)))) from None
    changes = {name: value for name, value in policy.model_dump(mode="json").items() if value != before[name]}
    try:
        change_settings(site.settings.directory, ("policy",), changes)
    except OSError as error:
        raise OperatorError(f"cannot write {error.filename}: {error.strerror}") from None
    site.use_policy(policy)
