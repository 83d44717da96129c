"""Reasons as data: one table of codes and English templates, for the code that gives a reason and for its translation.

`Why.NO_CONTACT(s=60, state="keys")` returns a `Reason`: the English text, with its code and values. Decide by the code,
never by the text. You may reword a template. Never rename a code or a value, because databases store them.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from enum import Enum, unique
from string import Formatter
from typing import Any, Self

Value = str | int | float
MAX_NAMED_CLIENTS = 5  # in a reason


@unique
class Why(Enum):
    """The codes of reasons, with their templates. A value named `why` or `what` may be a reason itself."""

    # why a round waits
    TOO_FEW_ONLINE = "{n} sites are online, {needed} are needed"
    TOO_FEW_WITH_ALGORITHM = "{n} sites are online with the algorithm {algorithm}, {needed} are needed"
    TOO_FEW_WITH_TASK = "{n} sites are online with the task {task}, {needed} are needed"
    TOO_FEW_GROUPS = "{n} of {groups} groups have {fewest} sites online, {needed} groups are needed"
    NO_CREATOR = "no online site creates first models; their policy forbids it"
    DECISIONS_AWAITED = "the shared values should have all sites, and {clients} can't take part yet"
    VALUES_AWAITED = "the sites are computing the shared values, in run {run}"
    RUN_AHEAD = "run {run} is using the same sites. This run continues when that one ends or is paused"
    REPEATERS_OFFLINE = "only the same sites can repeat a sum that was partly unmasked; offline: {clients}"
    UNMASKERS_OFFLINE = "too few sites are online to unmask the sum; offline: {clients}"
    TOO_FEW_READY = "{n} sites are ready, {needed} are needed"
    EARLIER_CLIENTS_NEEDED = (
        "the round needs {clients}, because a sum without them could be subtracted from one of run {run}. To "
        "continue without waiting, {what}"
    )
    SITES_DEMAND_WAITING = (
        "the round needs {clients}, because a site demands that runs wait rather than reveal an estimate of its "
        "update. If that takes too long, {what}"
    )
    NO_SUM_ACCEPTED = (
        "waiting can't help: subtracting a sum of run {run} could reveal {clients}, and this round "
        "can't have the same sites as that sum. Instead, {what}"
    )
    OTHER_WEIGHTS = (
        "run {run} had another {setting}, so the difference between the sums could reveal one site's part. Keep that "
        "setting, or {what}"
    )
    ROWS_CHANGED = (
        "fewer than {n} rows have changed at {clients} since run {run}, so the difference between the sums would show "
        "them. Ask the staff there to undo the change or to change more rows. Or {what}"
    )
    NAMED_CLIENTS_GONE = (
        "waiting can't help: the run needs {needed} of the sites that it names, and these are revoked or unknown: "
        "{clients}. Invite them, or start a run with other sites"
    )
    NO_STATISTIC_ACCEPTED = "waiting can't help, because sites would refuse the sum: {why}"
    COHORT_ADAPTED = "only {clients} take part, because the usual sum could be subtracted from one of run {run}"
    CHECKS_AWAITED = "{clients} accepted the offered code, and will take part after checking it"
    OTHER_SEED = (
        "this run has the seed {seed}, because with that of run {run} and other sites or weights, the difference "
        "between their sums would be a site's update"
    )
    NEW_SEED = (
        "this run has the seed {seed}, because with late updates it can't repeat the sums of an earlier run that had "
        "the same seed and settings"
    )
    TOO_FEW_FAST = "too few sites are fast: {n} of the {needed} needed. Not finished: {clients}"
    SHARES_AWAITED = "the round needs {clients}, because the others hold too few shares to unmask the sum"
    SAME_SITES_AWAITED = (
        "the round needs {clients}, because a sum without them could be subtracted from one of run {run}"
    )
    TOO_FEW_NAMED = "cohort.clients leaves {n} sites, {needed} are needed: name more, or lower cohort.min"
    # why sites can't train one model
    COLUMNS_DISAGREE = (
        "the columns at {clients} are in another order than at {others}, which would give a wrong model. In {place}, "
        "select them by one list of names, as in table = table[COLUMNS]"
    )
    CLASSES_DISAGREE = (
        "the classes at {clients} have other numbers than at {others}, which would give a wrong model. Number them by "
        "one fixed list, and set dataset.classes to that list"
    )
    CODES_DISAGREE = (
        "in {place}, classes or categories get other codes at {clients} than at {others}, which would give a wrong "
        "model. Instead, {what}"
    )
    SHARE_ENCODER = "create the encoder within murmur.shared, as in murmur.shared(LabelEncoder())"
    SHARE_CATEGORIES = (
        "first write df[c] = pd.Categorical(df[c], murmur.shared(sorted(df[c].dropna().unique()), c)) for each such "
        "column c"
    )
    SHARE_NAMES = (
        "number murmur.shared(sorted(set(labels))) or murmur.shared(Counter(words)), with the label of every row"
    )
    # what helps if clients refuse a sum
    STOP_OTHER_RUN = "stop the run {run}, which will also train from this model"
    USE_NEW_SEED = "start the run with another seed"
    CONTINUE_FROM = "start a run from its version {version} with another seed"
    END_STRICTNESS = "start from new random weights, or ask {clients} to turn off require_waiting"
    USE_EARLIER_RESULT = "use the result of that run"
    END_WAITING = "ask {clients} to resume with require_waiting turned off, or start from new random weights"
    SKIP_MEASURING = "do without these metrics; a run that is stopped keeps its versions"
    NOISE_UNKNOWN = (
        "the privacy spent is unknown until {clients} report after the restore. If you suspend them, the run "
        "continues, but its epsilon may be too low"
    )
    # why a site is not working
    AWAITS_APPROVAL = "its staff have not approved the run yet"
    DENIED_AT_SITE = "its staff have denied the run"
    STOPPED_BY_STAFF = "stopped by its staff"
    AGENT_SHUT_DOWN = "its agent was shut down"
    OUTSIDE_HOURS = "outside its hours until {time}"
    BUSY = "busy with another run"
    MEMORY_HELD = "it lacks the memory for this run until run {run} ends or is paused"
    QUEUED = "waiting for its cluster since {time}"
    DATA_UNFIT = "its data doesn't fit: {problems}"
    FILE_MISSING = "a file there is missing or unreadable: {why}"
    SITE_DISK_FULL = "its disk is full: its staff must free some space"
    TASK_MISSING = "it lacks the task {task}"
    UPGRADE_NEEDED = "it lacks the algorithm {algorithm}"
    AGENT_TOO_OLD = "its agent is older than the coordinator: upgrade the agent"
    COORDINATOR_TOO_OLD = "its agent is newer than the coordinator: upgrade the coordinator"
    SUMS_DIFFER_BY_STEPS = "SCAFFOLD with two masked sums could reveal this site's update"
    APP_NEEDS_NOISE = (
        "its Flower app asks for differential privacy that the run lacks: start a new run from your recipe file, or "
        "clone this one with --set dp.mode=off to do without"
    )
    TASK_DIFFERS = "its task has other code than the run requires"
    AWAITS_CODE = "its staff have not accepted the offered code yet"
    CODE_DENIED = "its staff have denied the offered code"
    CHECKING_CODE = "it has accepted the offered code, and is checking it"
    PACKAGES_MISSING = "it lacks packages that the offered code needs: {problems}"
    CODE_UNFIT = "the offered code failed its check there: {problems}"
    SITE_CANNOT_CHECK = "a problem at the site keeps it from checking the offered code: {problems}"
    CANNOT_CONFINE = "it refuses offered code, because its sandbox does not work"
    CODE_NOT_OFFERED = "its task only runs offered code; start the run with --offer, or pin an offer's whole hash"
    OFFERS_CLOSED = "its task is not open to offered code"
    ARGUMENT_CLOSED = "its staff have not opened the script's argument {name}: ask them to run `{command}`"
    CODE_OF_RUN_MISSING = "it lacks the code {code} with which this run has trained: start a new run from its model"
    CODE_NOT_KEPT = (
        "it lacks the code {code} that has trained {version}: install that code there once, or measure with today's "
        "code by `murmur model evaluate --any-code`"
    )
    CODE_WITHDRAWN = (
        "its staff have withdrawn the code {code} that has trained {version}: ask them to accept it again, or measure "
        "with today's code by `murmur model evaluate --any-code`"
    )
    NO_TRAINING_DATA = "it has only test data"
    SUSPENDED = "suspended by {by}"
    OFFLINE = "its agent is offline"
    NOT_ENROLLED = "it has not enrolled"
    NOT_APPROVED = "an admin has not approved it yet"
    REVOKED = "an admin has revoked it"
    SITE_BEHIND = "its folder was out of date, as after a restore; its staff must check its policy and resume it"
    MEMORY_AWAITED = "it has not reported its work since the restore; its agent must run and be up to date"
    KEY_UNCONFIRMED = "its new key is not confirmed by {clients}"
    KEY_TO_CONFIRM = "its staff must confirm the new key of {client} on their site's page"
    # why a client is not in a round's result
    NO_CONTACT = "no contact for {s} s while {state}"
    NO_PROGRESS = "no progress for {s} s while {state}"
    AGENT_RESTARTED = "the agent was restarted and lost the secrets of its masks"
    LATE = "the round had enough updates before this one arrived"
    STILL_TRAINING = "it was still training, so its update can count in a later round"
    SENT_LATE = "its update was late, and round {n} asked for it"
    COUNTED_LATE = "its update was late, and counted in round {n}"
    UPDATE_TOO_OLD = "its update was dropped, because it was later than cohort.max_late = {n} allows"
    LATE_UPDATE_UNUSED = "its update was late, and no later round used it"
    LATE_UPDATE_LOST = "its agent no longer has the late update, as after a restart"
    UNSIGNED = "its update counts; enough other sites signed the list of participants first"
    GROUP_LOST = "its group {n} was {why}"
    DROPPED = "dropped: {why}"
    LEFT_OUT = "left out of the sum: {why}"
    UPDATE_REFUSED = "refused: {why}"
    SITE_REFUSED = "privacy_refusal:{refusal}: {why}"  # refusal: a key of `refusals.REASONS`
    SITE_FAILED = "{error}: {why}"  # error: the code of a `MurmurError`
    PARTIAL_WORK = "it completed only part of its work, which does not count"
    STALE_UPDATE = "its update started from a version that is too old"
    LEFT = "it left during its work"
    WENT_OFFLINE = "it went offline during its work"
    CRASHED = "it crashed during its work"
    # why an attempt fails, or a run pauses or ends
    NOT_CREATED = "the first model was not created"
    NOT_COUNTED = "the sites could not count their examples"
    SCHEDULE_ENDS = (
        "auto repeats a site's data, and the script's learning rate has run out in the first half of the training. "
        "Compute the steps of its schedule from len(loader), which has the batches of pooled training, and not from "
        "len(dataset)"
    )
    ENDLESS_ROUND = (
        "the script has taken far more steps than its data has batches, and its epoch has not ended. Let its loop "
        "over the batches end, or put murmur.epochs around the loop that counts its steps"
    )
    EPOCH_NOT_DIVISIBLE = (
        "the script doesn't train on all batches of its loader, or can't pause between them. So each further round is "
        "a whole epoch, and the model may learn less than on pooled data"
    )
    SCRIPT_HAS_STOPPED = "the script has stopped training, as at a limit of its steps, so the run has no further round"
    VALUES_FAILED = "the sites could not compute the shared values in run {run}: {why}"
    MODELS_DIFFER = (
        "the sites' first models differ in {what}, so none may leave its site. Compute it from values of "
        "murmur.shared, or seed its random generator just before. Or start from a stored model, or ask a site to set "
        "create_models = true in its policy"
    )
    LABELS_DIFFER = (
        "the sites' models have different classes in config.id2label: list them in the script, or number "
        "murmur.shared(sorted(set(labels))), where `labels` has the label of every row"
    )
    VOCABULARIES_DIFFER = "the sites' tokenizers have different words: give all of them the same tokenizer"
    ADAPTERS_DIFFER = "the sites' adapters differ in their rank or lora_alpha: give all of them the same"
    TENSOR = "the tensor {name}"
    TENSOR_NAMES = "the names of their tensors"
    FROZEN_PART = "their frozen part"
    GROUPS_LEFT = "too few groups remained while {state}: {n} of the {needed} needed"
    CLIENTS_LEFT = "too few sites remained while {state}: {n} of the {needed} needed"
    SHARES_LEFT = "too few shares of {clients} left while {state}, {threshold} needed: the sum cannot be unmasked"
    OTHERS_READY = "it waited for {clients}, and other sites are ready"
    SITES_RETURNED = "{clients} came back, so the round gets new masks; the others keep their training"
    DENIED_BY_SITES = "the run was denied at {clients}, and {needed} sites are needed"
    SUM_NOT_ACCEPTED = "the sum of the remaining sites could be subtracted from one of run {run}"
    SUM_REFUSED = (
        "{clients} refused the sum because of an earlier one. The coordinator could not foresee this, as after a "
        "restore from a backup. Resume the run when exactly the sites of the earlier sum are ready, or {what}"
    )
    NOT_MEASURED = "the last version has no metrics, because with an earlier sum they could reveal those of {clients}"
    SCRIPTS_NOT_ENDED = "the sites' scripts may not have saved the best version, because {why}"
    MORE_ROUNDS = "the run got more rounds after this evaluation"
    MORE_ROUNDS_FAILED = "its further rounds have failed, so it ends with version {n}: {why}"
    NO_EXAMPLES = "the cohort trained on no example"
    STEP_DIVERGED = "the server's step makes {name!r} infinite or NaN: lower server_lr or train.lr"
    ROUND_FAILED = "round {n} failed {attempts} times (cohort.attempts), the last time because {why}"
    BUDGET_SPENT = (
        "the privacy budget is spent: one more sum would bring epsilon to {epsilon} at delta {delta}, dp.budget is "
        "{budget}"
    )
    NO_BETTER_ROUND = "no better {name} in {patience} rounds: {value} at version {n}"
    NO_HIGHER = (
        "no higher {name} in {patience} measurements: {value} at version {n}. If lower is better, add :min to its name"
    )
    NO_BETTER_TEST = "no better {name} in {patience} tests: {value} at version {n}"
    TARGET_REACHED = "{name} reached its target of {target}: {value} at version {n}"
    RULES_CHANGED = "an upgrade has changed the rules with which it began: start it again"
    TRAINING_RULES_CHANGED = "an upgrade has changed the rules with which it began: continue with `{command}`"
    PAUSED_BY = "paused by {by}"
    STOPPED_BY = "stopped by {by}"
    RUN_STOPPED = "the run was stopped by {by}"
    INTERRUPTED = "interrupted ({what}): continue with murmur simulate --resume {run}"
    COMPARISON_INTERRUPTED = "interrupted ({what}): repeat the comparison to continue"
    KILLED = "its process was killed"
    ATTEMPT_LOST = "a restore of the coordinator has lost this attempt"
    RESTORED = "the coordinator was restored from a backup. Check its sites and users, then resume the run"
    RESTORE_NOTICED = (
        "{client} knows rounds that the coordinator has lost. Check its sites and users, then resume the run"
    )
    REFUSED_SINCE_BACKUP = "it was refused after the backup: it was revoked, or an even older backup lacked it"
    # the coordinator's machine
    CERTIFICATE_EXPIRES = "the server's certificate expires on {date}: replace {file}"
    CERTIFICATE_NOT_RENEWED = "the server's certificate expires on {date} and was not renewed: see the log"
    DISK_FULL = (
        "the coordinator's disk is full: {what}. Free some space or move the files to a larger disk; nothing is lost, "
        "and runs continue when there is space"
    )
    STORAGE_DENIED = (
        "the coordinator's storage denies access: check {what}; nothing is lost, and runs continue when it has access "
        "again. The error was: {why}"
    )
    FOLDER_RIGHTS = "the owner and permissions of its folder, and that it is not read-only"
    BUCKET_RIGHTS = "the AWS_… environment variables and the bucket's policy"
    SPACE_NEEDED = "{what} and {needed} are needed"
    SPACE_FREE = "{free} are free"
    QUOTA_USED = "its quota is used up"
    # why a site refuses or fails
    CONTRACT_VIOLATED = "the site's data can't be used: {problems}"
    OTHER_DICTIONARY = (
        "the run has the dictionary {run}, this site has accepted {site}: murmur client map shows the new one"
    )
    TASK_NOT_INSTALLED = "the task {task!r} is not installed at this site (installed: {here})"
    DIVERGED = (
        "training ended in NaN or infinity ({name!r}): lower the learning rate, clip the gradients, or look for such "
        "values in the data. A task has train.lr and train.clip_norm for that"
    )
    LOCAL_PART_DIVERGED = "training ended in NaN or infinity ({name!r}), in a part that stays at the site"
    UPDATE_NOT_FINITE = "element {n} of the update is {value}, in the tensor {name}: training diverged"
    LOSS_NOT_FINITE = (
        "the loss is NaN or infinite ({name!r}): look for such values in the data and the criterion, or lower train.lr"
    )
    METRIC_INVALID = "the metric {name!r} has an invalid sum ({total}) or count ({count}): check the task's metrics"
    ALGORITHM_DIVERGED = "{algorithm}.work returned {name!r} with NaN or infinity in it"
    DP_REQUIRED = "the run trains without local differential privacy, and this site requires it"
    EPSILON_LIMITED = "the run trains without local differential privacy, and this site limits epsilon to {epsilon}"
    EPSILON_EXCEEDED = "this training would bring epsilon to {epsilon} at delta {delta}, and this site allows {allowed}"
    CREATES_NO_MODELS = "this site does not create first models"
    SECURE_REQUIRED = "this site needs secure aggregation, and in this round the coordinator would see {what}"
    SINGLE_UPDATE = "a single update"
    SINGLE_METRICS = "a single site's metrics"
    COHORT_READABLE = "{n} sites in the cohort: each could read the other's update"
    COHORT_TOO_SMALL = "{n} sites in the cohort, this site requires {asked}"
    SUM_TOO_SMALL = "a sum of {n} updates could be unmasked, this site requires {asked}"
    THRESHOLD_TOO_LOW = "{n} sites could unmask together, this site requires {asked}"
    DEGREE_TOO_LOW = "each site masks with {n} others, this site requires {asked}"
    MASKS_TOO_WEAK = (
        "each of {n} sites masks with {degree} others and {threshold} shares unmask, so a part of the sum could be "
        "read: remove secure.degree and secure.corrupt from the recipe"
    )
    TENSORS_WOKEN = "weights have changed that were frozen, so the sites send their updates again, with all tensors"
    RANGE_WIDENED = "an update has large values, so the sites send their updates again, with a wider range"
    RANGE_OUTGROWN = "an update has values that are too large for a masked sum"
    SCALE_OUTGROWN = "the model changed more than 16 bits can hold, so the round is repeated with more bits"
    SUMMED_BEFORE = "{what} was already summed with {n} sites; a sum with others could reveal it"
    WEIGHTS_DIFFER = "run {run} had another {setting}, so the difference between the sums could reveal one site"
    FEW_ROWS_DIFFER = "fewer than {n} rows have changed since run {run}, so the difference between the sums shows them"
    COLUMNS_UNKNOWN = (
        "this site doesn't know which columns it has summed before, as after an upgrade: first start a run with "
        "--renew-shared and only the earlier sites in cohort.clients"
    )
    FEW_ROWS_CHANGED = (
        "fewer than {n} of its rows have changed since an earlier run, which the difference would show, and Murmur "
        "can't leave rows out of this data: change at least {n}, or give it a data set with an index"
    )
    ROUND_TOO_SMALL = (
        "its part of the round has fewer than {n} rows or people, which the sum would show: raise train.steps or the "
        "batch size, or train.epochs for a script that counts steps. A site with fewer rows can't take part"
    )
    UPDATE_OF_ROUND = "this site's update of round {n}"
    UPDATE_TO_MODEL = "this site's update to this model"
    SAME_COMPUTATION = "what this site computes on this model with these settings"
    RUN_DENIED = "run {run} was denied at this site"
    SITE_STOPPED = "this site was stopped by its users and joins no round until they resume it"
    KEY_UNTRUSTED = "{client} takes part with the key {key}, which this site does not trust"
    TOO_MANY_NEW_KEYS = "this site has not confirmed {n} of the round's keys; so many invented sites could unmask it"
    OTHER_PARTNERS = "this site's list of partners has another code: compare the names, and then each new key"
    NO_NEW_KEY = "no new key of {client} waits for a confirmation"
    OTHER_NEW_KEY = "the new key of {client} has another fingerprint: don't confirm it, and tell the admin"
    KEY_PINNED = "the policy lists another key for {client}: change it there"
    NO_CONSENT_ASKED = "no run {run!r} waits for this site's approval: it has ended, or has not asked"
    INVALID_MONTH = "{month!r} is not a month: write it as 2026-11"
    # the most common errors in recipes
    SECURE_NEEDS_THREE = "secure aggregation needs cohort.min of 3 or more: with two, each would see the other's update"
    MIN_ABOVE_SIZE = "cohort.min = {min} is more than cohort.size = {size}"
    NEEDS_EQUAL_WEIGHTS = '{setting} needs equal weights: set strategy.weighting = "uniform"'
    NEEDS_COHORT_SIZE = "{setting} divides every sum by a fixed cohort size: set cohort.size"
    NEEDS_MASKS = "{setting} adds noise under the masks: set secure.on = true"
    ROUNDS_ABOVE_BUDGET = (
        "{rounds} rounds with dp.noise_multiplier = {times} would reach epsilon {epsilon} at delta {delta}, above "
        "dp.budget = {budget}: {fits} rounds would fit"
    )
    # why a request is refused
    NO_RUN = "no run {run!r}"
    NO_ROUND = "run {run!r} has no round {n}"
    NO_VERSION = "there is no version {n} of a run {run!r}"
    VERSION_NEEDED = "the run still needs this version"
    VERSION_ALIASED = "an alias points or pointed to this version, so its file is kept for rollbacks"
    FILE_DELETED = "the file of {version} was deleted"
    NO_RETENTION_RULE = "there is no such retention rule"
    OTHER_FINGERPRINT = "{client} now has another key than the one that you saw: compare its fingerprint again"
    ALIAS_MOVED = "{alias} has changed since you opened the page: reload and try again"
    NO_CLIENT = "no site named {client!r}"
    NO_MODEL = "no run is named {model!r}, so there is no such model"
    NO_USER = "no user named {user!r}"
    NO_INVITATION = "there is no unused invitation for {client!r}"
    NO_ACCOUNT = "the operator of this machine has no account: add a user for yourself"
    NO_CREDENTIAL = "there is no such session or token; it may have ended"
    USER_EXISTS = "a user named {user!r} already exists"
    CLIENT_EXISTS = "a site named {client!r} is already enrolled"
    NAME_OF_CLIENT = "there is a site named {client!r}: the audit log could not tell them apart"
    NAME_OF_USER = "{name!r} is the name of a user or of Murmur itself: choose another name"
    NAME_RESERVED = "the name {name} is reserved: the audit log uses it for Murmur itself"
    NAME_INVALID = "a name must have 1 to {n} printable characters and no slashes"
    WRONG_PASSWORD = "the current password is wrong"
    TOO_MANY_PASSWORDS = "too many wrong passwords for this name; try again in {s} s"
    PASSWORD_TOO_SHORT = "a password must have 12 characters or more"
    LAST_ADMIN = "this is the last admin: make another user an admin first"
    # why a sign-in or an API token was refused
    PASSWORDS_OFF = "passwords and sign-in links are switched off: sign in through the provider"
    PROVIDER_ACCOUNT = "{user} signs in through the provider, which also decides the role"
    NO_PROVIDER = "this coordinator has no sign-in provider"
    PROVIDER_FAILED = "the sign-in provider can't be used: {detail}"
    PROVIDER_REFUSED = "the provider did not sign you in: {detail}"
    PROVIDER_LACKS_FACTOR = "the provider did not confirm a second factor ({acr}): set one up there and sign in again"
    ID_TOKEN_INVALID = "the provider's ID token is invalid: {detail}"
    SIGN_IN_EXPIRED = "this sign-in has expired or began in another browser or tab: start again"
    NO_GROUP = "the provider lists {user} in none of Murmur's groups: ask its administrator to add you"
    WRONG_CODE = "this code is wrong or was already used: enter the next one, and check your device's clock"
    TOO_MANY_CODES = "too many wrong codes; try again in {s} s, or use a recovery code"
    HAS_SECOND_FACTOR = "this account already has a second factor"
    NO_SECOND_FACTOR = "{user} has no second factor"
    OWN_RESET = "enter a code to remove your own second factor"
    OWN_SECOND_FACTOR_FIRST = "first sign in with an account that has a second factor; this session would end"
    LINK_LACKS_FACTOR = (
        "the operator has no second factor, which is required: use `murmur coordinator user NAME --link`"
    )
    TOKEN_LACKS_FACTOR = "a token of {user} needs a second factor: sign in with it, and create the token in Settings"
    TOKEN_TOO_LONG = "API tokens may be valid for at most {days} days: choose fewer days"
    OTHER_SECRET_KEY = "a stored secret has another key: all coordinators need the same tls/ folder or secret_key"
    # errors in an audit log
    ENTRY_MISPLACED = "entry {n} is in the place of entry {wanted}"
    ENTRY_UNLINKED = "entry {n} has a different hash for entry {before}"
    ENTRY_CHANGED = "entry {n} was changed: its hash does not match"
    ENTRY_DIFFERS = "entry {n} differs from the earlier export"
    LOG_TRUNCATED = "the log ends at entry {n}, but the earlier export has entry {kept}: its end was cut off"
    # what an epsilon means, and what it assumes
    CLIENT_LEVEL = (
        "Client-level: anyone who sees the models learns little about any one client's data as a whole. "
        "Its participation is not secret."
    )
    FEW_CLIENTS = (
        "{why} With {n} clients, the noise in the sum is {times} times the largest update of one client, so a small "
        'epsilon leaves a model of little use. With few clients, protect their examples: dp.mode = "local".'
    )
    TRUSTED_COORDINATOR = "the coordinator sees the sum without noise and is trusted to add it"
    ALL_ADD_NOISE = "all clients in a sum add their part of the noise and keep it to themselves"
    MOST_ADD_NOISE = "all clients in a sum but {n} add their part of the noise and keep it to themselves"
    CLIENTS_CLIP = "every client runs the agreed software, which clips its update"
    COORDINATOR_CHECKS = "the coordinator sees single updates; it refuses those above the bound"
    MODELS_ONLY = "epsilon covers the models, but not the cohort's metrics or who took part"
    SCRIPT_NOISE = (
        "The script has added noise with Opacus at {sites}. This is the highest epsilon of these sites, for all of the "
        "run's versions, as their ledgers count it."
    )
    EACH_ROW = "each training row is covered by itself, so a person with several rows has less protection"
    ONLY_TRAINING = (
        "epsilon covers the training, but not metrics, shared values, the sites' sizes, other runs, or what the script "
        "computes from its data in another way"
    )
    NO_AMPLIFICATION = "epsilon assumes no amplification by sampling"
    ADD_OR_REMOVE = "neighbours differ in {what}: present or absent"
    REPLACE = "neighbours differ in {what}: replaced by another"
    ONE_CLIENT = "one client's whole participation"
    ONE_EXAMPLE = "one training example"
    SECRET_SAMPLE = "who was sampled stays secret, also from those who are sampled"

    @property
    def key(self) -> str:
        """The code as messages and the store spell it."""
        return self.name.lower()

    def __call__(self, **values: Value) -> Reason:
        """Return the reason with these values."""
        return Reason(fill(self.template(values), values), self, values)

    def template(self, values: Mapping[str, Value]) -> str:
        """Return the English template. If there are no values, prefer the wording in `WITHOUT_VALUES`."""
        return self.value if values else WITHOUT_VALUES.get(self, self.value)


# A script can't fill a round for one of these reasons. Its run then goes on with fewer rounds.
SCRIPT_LIMITS = frozenset({Why.EPOCH_NOT_DIVISIBLE, Why.SCRIPT_HAS_STOPPED})
# A client that leaves a round for one of these reasons has not failed, and the attempt does not count.
EXCUSES = frozenset(
    {Why.AWAITS_APPROVAL, Why.DENIED_AT_SITE, Why.STOPPED_BY_STAFF, Why.AGENT_SHUT_DOWN, Why.SUSPENDED}
    | {Why.OUTSIDE_HOURS, Why.DATA_UNFIT, Why.FILE_MISSING, Why.SITE_BEHIND, Why.KEY_TO_CONFIRM}
    | {Why.AWAITS_CODE, Why.CODE_DENIED, Why.LATE_UPDATE_LOST, Why.SITE_DISK_FULL}
    | SCRIPT_LIMITS
)
# A client that leaves a round for one of these reasons may come back with its training.
INTERRUPTIONS = frozenset({Why.NO_CONTACT, Why.AGENT_RESTARTED, Why.AGENT_SHUT_DOWN})
# A client that misses a round for one of these reasons was only slower than the others.
SLOWNESS = frozenset({Why.LATE, Why.STILL_TRAINING, Why.COUNTED_LATE, Why.UPDATE_TOO_OLD, Why.LATE_UPDATE_UNUSED})
# Why a site can't run a run's offered code.
OFFER_WAITS = frozenset(
    {Why.AWAITS_CODE, Why.CODE_DENIED, Why.CHECKING_CODE, Why.PACKAGES_MISSING, Why.CODE_UNFIT, Why.CANNOT_CONFINE}
    | {Why.CODE_NOT_OFFERED, Why.OFFERS_CLOSED, Why.SITE_CANNOT_CHECK}
)
# What a site reports of a reason whose values could reveal its data.
WITHOUT_VALUES = {
    Why.DIVERGED: "training ended in NaN or infinity: lower the learning rate, clip the gradients, or look for such "
    "values in the data. A task has train.lr and train.clip_norm for that",
    Why.LOCAL_PART_DIVERGED: "training ended in NaN or infinity, in a part that stays at the site",
    Why.UPDATE_NOT_FINITE: "the update contains NaN or infinity: training diverged",
    Why.LOSS_NOT_FINITE: "the loss is NaN or infinite: look for such values in the data and the criterion, or lower "
    "train.lr",
    Why.METRIC_INVALID: "a metric is NaN or infinite, or its count is negative: check the task's metrics",
    Why.ALGORITHM_DIVERGED: "the algorithm's work returned NaN or infinity",
    Why.EPSILON_EXCEEDED: "this training would exceed the epsilon that this site allows",
}


class Reason(str):
    """The English text of a reason, with its code and values. `code` is None if the text is not in the table."""

    code: Why | None
    values: Mapping[str, Value]

    def __new__(cls, text: str, code: Why | None = None, values: Mapping[str, Value] | None = None) -> Self:
        reason = super().__new__(cls, text)
        reason.code = code
        reason.values = values or {}
        return reason

    @property
    def data(self) -> dict[str, Any] | None:
        """The code and values as JSON; None without a code. Nested reasons that have a code are such objects too."""
        if not self.code:
            return None
        values: dict[str, Any] = dict(self.values)
        for name, value in self.values.items():
            if isinstance(value, Reason) and value.code:
                values[name] = value.data
        return {"code": self.code.key, "values": values}

    def with_nested(self) -> Iterator[Reason]:
        """Yield this reason, then those within it."""
        yield self
        for value in self.values.values():
            if isinstance(value, Reason):
                yield from value.with_nested()


def listed(clients: Iterable[str]) -> str:
    """Return the first few names in order, for a reason."""
    names = sorted(clients)
    if len(names) > MAX_NAMED_CLIENTS:
        names[MAX_NAMED_CLIENTS:] = ["..."]
    return ", ".join(names)


def fill(template: str, values: Mapping[str, Value]) -> str:
    """Fill a template, in any language, with its values."""
    texts = {name: f"{value:g}" if isinstance(value, float) else value for name, value in values.items()}
    return template.format_map(texts)


def reason_fields(text: str) -> dict[str, Any]:
    """Return the two fields that store a reason in a row, an event or a view."""
    return {"reason": text, "reason_data": as_reason(text).data}


def as_reason(text: str, data: Mapping[str, Any] | None = None) -> Reason:
    """Return a text with the code and values of its stored `data`, or with those that it has as a `Reason`."""
    if data:
        with suppress(KeyError):  # a code or a template of another release
            reason = _from_data(data)
            return Reason(text, reason.code, reason.values)
    return text if isinstance(text, Reason) else Reason(text)


def to_json(text: str) -> str | dict[str, Any]:
    """Return a reason for a message or a file. One without a code is only its text."""
    data = as_reason(text).data
    return {"text": str(text), "data": data} if data else str(text)


def from_json(value: str | Mapping[str, Any]) -> Reason:
    """Undo `to_json`, in today's wording. Raise ValueError for anything that it can't have returned."""
    if isinstance(value, str):
        return as_reason(value)
    if not isinstance(value.get("text"), str):
        raise ValueError("a reason needs a text")
    try:
        return _from_data(value["data"])
    except KeyError:  # a code or a template of another release
        return Reason(value["text"])
    except TypeError, AttributeError:
        raise ValueError("a reason needs a code and values") from None


def _from_data(data: Mapping[str, Any]) -> Reason:
    """Rebuild a reason from its `data`. Raise KeyError if its code is unknown or its template needs other values."""
    stored_values: Mapping[str, Any] = data["values"]
    code = Why[data["code"].upper()]
    values = {name: value if isinstance(value, Value) else _from_data(value) for name, value in stored_values.items()}
    if values.keys() != {name for _, name, _, _ in Formatter().parse(code.template(values)) if name}:
        raise KeyError(code)
    return code(**values)
