"""How good a model is: metrics with intervals, from sums that sites can mask. Needs numpy, but not torch.

1. The coordinator chooses the sites, and packs the models into a run's first version
   (`coordinator/service/evaluations.py`).
2. Sites refuse a cohort that would reveal a site's totals without its signed consent (`protocol/totals_answers.py`).
3. Each site runs the models once, and keeps the predictions (`engine/training/evaluation_round.py`).
4. Up to four masked sums become metrics with intervals (`studies/evaluation.py`).
5. Figures are suppressed if, together with earlier results, they would reveal a site's totals or a small cell
   (`privacy/site_totals.py`).
6. The result is stored under the model's hash (`coordinator/store/evaluations.py`), and `web/paper/evaluation.py`
   renders it.
"""
