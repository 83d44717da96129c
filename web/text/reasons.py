"""Translates reasons from a coordinator or a site.

They are stored in English with their numbers, as in the logs. Reasons that match a known pattern are translated, others
are shown unchanged.
"""

from __future__ import annotations

import re
from functools import cache

from .language import ENGLISH, _, spoken

# The sentences in coordinator/, clients/ and privacy/, with a name for each value; test_reasons.py compares them.
SENTENCES = (
    "the site's data does not meet the task's contract: {problems}",
    "the run has the dictionary {run}, this site has accepted {site}: murmur client map shows the new one",
    "no contact for {s} s while {state}",
    "no progress for {s} s while {state}",
    "{n} clients are online, {needed} are needed",
    "{n} clients are online with the algorithm {algorithm}, {needed} are needed",
    "{n} clients are online with the task {task}, {needed} are needed",
    "{n} of {groups} groups have {fewest} clients online, {needed} groups are needed",
    "no online client creates first models; their policy forbids it, or their agents are too old",
    "the first model was not created",
    "only the same clients can repeat a sum that was partly unmasked; offline: {clients}",
    "too few clients are online to unmask the sum; offline: {clients}",
    "its update counts; enough others signed the list of participants before it",
    "{n} groups left while {state}, {needed} needed",
    "{n} clients left while {state}, {needed} needed",
    "too few shares of {clients} left while {state}, {threshold} needed: the sum cannot be unmasked",
    "the round had enough updates before this one came",
    "the server's certificate expires on {date}: replace {file}",
    "the server's certificate expires on {date} and was not renewed: see the log",
    "the coordinator's disk is full: {what}. Free some space or move the files to a larger disk; nothing is lost, "
    "and runs continue when there is space",
    "the coordinator's disk is full: {what}",
    "{free} are free and {needed} are needed",
    "{free} are free",
    "it completed only part of its work, which does not count",
    "its update started from a version that is too old",
    "it left during its work",
    "it went offline during its work",
    "it crashed during its work",
    "stopped by {by}",
    "interrupted ({what}): continue with murmur simulate --resume {run}",
    "its process was killed",
    "training ended in NaN or infinity ({name}): lower train.lr, set train.clip_norm, or look for such values in the "
    "data",
    "{what} was already summed with {n} clients; a sum with others could reveal it",
    "what this site computes on this model with these settings",
    "this site's update of round {n}",
    "no better {name} in {patience} tests: {value} at version {n}",
    "no better {name} in {patience} rounds: {value} at version {n}",
    "round {n} failed {attempts} times (cohort.attempts), the last time because {why}",
    "the privacy budget is spent: one more sum would bring epsilon to {epsilon} at delta {delta}, dp.budget is "
    "{budget}",
    "no client trained on a single example",
    # the most common errors in recipes
    "secure aggregation needs cohort.min of 3 or more: with two, each would see the other's update",
    "cohort.min = {min} is more than cohort.size = {size}",
    '{what} needs equal weights: set strategy.weighting = "uniform"',
    "{what} divides every sum by a fixed number of clients: set cohort.size",
    "{what} adds noise under the masks: set secure.on = true",
    "{rounds} rounds with dp.noise_multiplier = {times} would reach epsilon {epsilon} at delta {delta}, above "
    "dp.budget = {budget}: {fits} rounds would fit",
    "the server's step makes {name} infinite or NaN: lower server_lr or the clients' lr",
    "no run {run}",
    "run {run} has no round {n}",
    "there is no version {n} of a run {run}",
    "the run still needs this version",
    "an alias points or pointed to this version, so its file is kept for rollbacks",
    "the file of {version} was deleted",
    "there is no such retention rule",
    "no client named {client}",
    "no run is named {model}, so there is no such model",
    "there is a user named {user} already",
    "no user named {user}",
    "the current password is wrong",
    "too many wrong passwords for this name; try again in {s} s",
    "a name has 1 to {n} printable characters and no slashes",
    "the name {name} is reserved: the audit log uses it for Murmur itself",
    "there is a client named {client}: the audit log could not tell them apart",
    "{name} is the name of a user or of Murmur itself: the audit log needs another one",
    "a client named {client} is enrolled already",
    "there is no unused invitation for {client}",
    "the operator of this machine has no account: add a user for yourself",
    "a password has 12 characters or more",
    "there is no such session or token; it may have ended",
    "this is the last admin: make another user an admin first",
    # errors in an audit log
    "entry {n} is in the place of entry {wanted}",
    "entry {n} has another hash for entry {before}",
    "entry {n} was changed: its hash does not match",
    "entry {n} differs from the earlier export",
    "the log ends at entry {n}, but the earlier export has entry {kept}: its end was cut off",
    # explanations of an epsilon
    "Client-level: whoever sees the models learns little about what any one organization put into them, all of "
    "its data together. That it took part is no secret.",
    "the coordinator sees the sum without noise and is trusted to add it",
    "all clients in a sum add their part of the noise and keep it to themselves",
    "all clients in a sum but {n} add their part of the noise and keep it to themselves",
    "every client runs the agreed software, which clips its update",
    "the coordinator sees single updates; it refuses those above the bound",
    "it covers the models; the cohort's metrics and who took part are shown as they are",
    "sampling is not counted in its favour",
    "neighbours differ in {whose}: present or absent",
    "neighbours differ in {whose}: replaced by another",
    "one client's whole participation",
    "one training example",
    "who was sampled stays secret, also from those who are sampled",
    # why a site refused or failed
    "the task {task} is not installed at this site (installed: {here})",
    "the run trains without local differential privacy, and this site {why}",
    "requires it",
    "this site does not create first models",
    "allows its data an epsilon of {epsilon}",
    "this site needs secure aggregation, and in this round the coordinator would see {what}",
    "a single update",
    "a single site's metrics",
    "{n} clients in the cohort: each could read the other's update",
    "{n} clients in the cohort, this site requires {asked}",
    "a sum of {n} updates could be unmasked, this site requires {asked}",
    "{n} clients could unmask together, this site requires {asked}",
    "each client masks with {n} others, this site requires {asked}",
    "with this training the data would have spent an epsilon of {epsilon} at delta {delta}, and this site allows "
    "{allowed}",
    "run {run} was denied at this site",
    "this site was stopped by its users and takes part in nothing until they resume it",
    "{client} takes part with the key {key}, which this site does not trust",
    "no run {run} has asked for this site's consent",
    "{month} is no month: write it as 2026-11",
)
# Sentences of earlier releases, which databases and older agents still have.
EARLIER = (
    "not heard for {s} s while {state}",
    "while {state}, fewer than {threshold} clients are left that hold shares of {clients}: the sum cannot be unmasked",
    "the disk of the coordinator's blobs is full: {what}. Free some space or move the blobs to a larger disk; "
    "nothing is lost, and work goes on where it stopped once there is room",
    "the disk of the coordinator's blobs is full: {what}",
    "it got through a part of its work, which does not count",
    "its update began from too old a version",
    "it left in the midst of its work",
    "its hours ended in the midst of its work",
    "it crashed in the midst of its work",
    "interrupted ({what}): murmur simulate --resume {run} goes on",
    "the test's {name} has not got better in {patience} tests: {value} at version {n}",
    "round {n} failed {attempts} times (cohort.attempts), at last because {why}",
    "this site takes part in secure rounds only, and in this one the coordinator would read {what}",
    "{n} clients in the cohort, this site asks for {asked}",
    "a sum of {n} updates could be read, this site asks for {asked}",
    "{n} clients could unmask together, this site asks for {asked}",
    "each client masks with {n} others, this site asks for {asked}",
    "somebody at this site has said no to run {run}",
    "this site was stopped by its own people; it takes part in nothing until they resume it",
    "{what} was summed over {n} clients; the difference to a sum over others would tell more than either",
)
ONE_IS = {"1 clients are": "1 client is", "1 clients left": "1 client left", "1 groups left": "1 group left"}
ONE = re.compile("|".join(rf"\b{words}\b" for words in ONE_IS))
STATES = {
    "selecting": "choosing clients",
    "keys": "exchanging keys",
    "shares": "storing secret shares",
    "collecting": "training and sending",
    "agreeing": "confirming participants",
    "revealing": "unmasking the sum",
    "aggregating": "aggregating",
}


def told(text: str) -> str:
    """A reason, or another sentence of the coordinator, for display."""
    said = _told(text)
    return ONE.sub(lambda found: ONE_IS[found[0]], said) if spoken() == ENGLISH else said


def _told(text: str) -> str:
    english = spoken() == ENGLISH
    for sentence, shape in _shapes():
        if english and "{state}" not in sentence:
            continue  # shown as stored; states are names from the code
        if found := shape.fullmatch(text):
            values = found.groupdict()
            if "state" in values:
                values["state"] = _(STATES.get(values["state"], values["state"]))
            values |= {name: told(values[name]) for name in ("what", "whose", "why") if name in values}
            return _(sentence, **values)
    return text


@cache
def _shapes() -> list[tuple[str, re.Pattern[str]]]:
    return [
        (sentence, re.compile(re.sub(r"\\{(\w+)\\}", r"(?P<\1>[^:]+?)", re.escape(sentence))))
        for sentence in (*SENTENCES, *EARLIER)
    ]
