"""Studies on the tables of several sites: what is computed from masked sums, and how it is reported.

1. A page, a command or Python builds a `Question` (`protocol/questions.py`).
2. `plan.py` turns it into an algorithm, or refuses it. `murmur/study/runs.py` checks the sites and starts a run.
3. Sites count the people in each cell (`site.py`). Small cells are suppressed, merged or refused (`disclosure/`).
4. Sites compute sums over the remaining rows, and the server derives the result (`regression.py`, `statistics.py`,
   `risk_model.py`, `inference/`). Sites that share their totals also send their own tables and fits (`site_tables.py`).
5. The run's last version stores the result (`protocol/study_results/`). `web/paper/` renders its tables and figures.
"""
