import pytest

from murmur.aggregation.algorithm.installed import digest, installed
from murmur.clients.agent.failure_report import describe
from murmur.clients.settings import SitePolicy
from murmur.clients.site.policy import check_assignment
from murmur.protocol.algorithms import CustomAlgorithm
from murmur.protocol.errors import NotAllowed, PrivacyRefusal
from murmur.protocol.evaluation.question import Question
from murmur.protocol.messages import Assignment, Kind, SecureTerms
from murmur.protocol.recipes.privacy import Dp
from murmur.protocol.recipes.training import Train
from murmur.protocol.refusals import REASONS
from murmur.protocol.run_kinds import EVALUATION

COHORT = ("a", "b", "c", "d")


def assignment(**terms):
    secure = SecureTerms.model_validate({"cohort": COHORT, "threshold": 3, "min_clients": 3, "clip_value": 8} | terms)
    return Assignment(
        id="x", fence=1, run="r", round=1, attempt=1, kind=Kind.TRAIN, task="digits", model="0" * 64, model_bytes=1,
        train=Train(), mu=0, weighting="uniform", max_weight=1, metrics=(), seed=0, patience_s=1, secure=secure,
    )  # fmt: skip


def check(given, policy=None, me="a", tasks=("digits",)):
    check_assignment(given, me=me, policy=policy or SitePolicy(), tasks=tasks)


def test_a_masked_round_of_an_installed_task_is_taken():
    check(assignment())


def test_a_plain_round_needs_the_sites_permission():
    plain = assignment().model_copy(update={"secure": None})
    with pytest.raises(PrivacyRefusal, match="would see a single update"):
        check(plain)
    with pytest.raises(PrivacyRefusal, match="single site's metrics"):
        check(plain.model_copy(update={"kind": Kind.EVALUATE}))
    check(plain, SitePolicy(require_secure=False))


def test_a_task_must_be_installed_even_for_a_plain_round():
    with pytest.raises(NotAllowed, match=r"'digits' is not installed at this site \(installed: none\)"):
        check(assignment().model_copy(update={"secure": None}), SitePolicy(require_secure=False), tasks=())


@pytest.mark.parametrize(
    ("terms", "policy", "me", "reason"),
    [
        ({}, {}, "e", "not_in_cohort"),
        ({"cohort": ("a", "b", "b", "c")}, {}, "a", "cohort_order"),
        ({}, {"min_clients": 5}, "a", "policy_min_clients"),
        ({"min_clients": 2}, {}, "a", "policy_min_clients"),
        ({}, {"min_threshold": 4}, "a", "policy_threshold"),
        ({"threshold": 2}, {}, "a", "threshold_low"),
        ({"threshold": 5}, {}, "a", "threshold_high"),
        ({"cohort": ("a", "b"), "threshold": 2, "min_clients": 2}, {"min_clients": 2}, "a", "cohort_small"),
    ],
)
def test_terms_that_say_too_much_are_refused(terms, policy, me, reason):
    with pytest.raises(PrivacyRefusal) as refused:
        check(assignment(**terms), SitePolicy(**policy), me=me)
    assert refused.value.reason == reason
    assert reason in REASONS  # pages have a text for it


def test_no_setting_takes_a_masked_round_of_two():
    with pytest.raises(PrivacyRefusal):
        check(
            assignment(cohort=("a", "b"), threshold=2, min_clients=2), SitePolicy(min_clients=2, require_secure=False)
        )


def with_algorithm(name="feddyn", sha256="", **fields):
    custom = CustomAlgorithm(name=name, sha256=sha256 or digest(installed({})["feddyn"]))
    return assignment().model_copy(update={"custom": custom} | fields)


def test_an_installed_algorithm_runs_if_its_file_is_the_runs():
    check(with_algorithm())
    with pytest.raises(NotAllowed, match=r"has revision 1 of feddyn .* \(000000000000…\): install the release"):
        check(with_algorithm(sha256="0" * 64))
    with pytest.raises(NotAllowed, match="the algorithm 'mine' is not installed at this site"):
        check(with_algorithm("mine"))


def test_the_policy_says_which_algorithms_run_here():
    only = SitePolicy(algorithms=("fedavg", "fedp*"))
    check(assignment(), only)
    check(assignment().model_copy(update={"mu": 0.1}), only)
    for other in (assignment().model_copy(update={"algorithm": "scaffold"}), with_algorithm()):
        with pytest.raises(NotAllowed, match=r"does not run the algorithm '\w+' \(allowed: fedavg, fedp\*\)") as no:
            check(other, only)
        assert describe(no.value, share="place")[1] == no.value.detail


def test_auto_cannot_repeat_data_under_a_privacy_budget():
    private = assignment().model_copy(update={"algorithm": "auto", "dp": Dp(mode="local", noise_multiplier=1.0)})
    with pytest.raises(NotAllowed, match="auto runs neither"):
        check(private)
    with pytest.raises(NotAllowed, match="only auto"):
        check(assignment().model_copy(update={"controls": "0" * 64}))


def test_two_masked_sums_of_scaffold_are_refused():
    two_sums = assignment().model_copy(update={"algorithm": "scaffold"})
    with pytest.raises(NotAllowed, match="two masked sums could reveal"):
        check(two_sums)
    check(two_sums.model_copy(update={"algorithm": "scaffold_one_sum"}), SitePolicy(algorithms=("scaffold",)))


def test_scaffold_sends_no_gradient_beside_a_noisy_update():
    private = assignment().model_copy(update={"algorithm": "scaffold", "dp": Dp(mode="central", noise_multiplier=1.0)})
    with pytest.raises(NotAllowed, match="SCAFFOLD does not run"):
        check(private)


def evaluation(*, masked=True, **question):
    options = {"question": Question(model="a" * 64, **question).model_dump_json()}
    custom = CustomAlgorithm(name=EVALUATION, sha256=digest(installed({})[EVALUATION]), options=options)
    return assignment().model_copy(update={"custom": custom} | ({} if masked else {"secure": None}))


def test_only_an_external_site_takes_an_evaluation_without_masks():
    check(evaluation(masked=False, external=["a"]))
    with_metrics = evaluation(masked=False, external=["a"]).model_copy(update={"metrics": ("loss",)})
    for refused in (evaluation(masked=False, external=["b"]), with_metrics):
        with pytest.raises(PrivacyRefusal, match="secure aggregation"):
            check(refused)


@pytest.mark.parametrize(("private", "policy"), [(True, {}), (False, {"require_dp": True}), (False, {"epsilon": 1})])
def test_with_local_privacy_an_evaluation_needs_share_metrics(private, policy):
    check(evaluation(private=private), SitePolicy(**policy, share_metrics=True))
    with pytest.raises(PrivacyRefusal, match="share_metrics = true"):
        check(evaluation(private=private), SitePolicy(**policy))
