"""Parameter sweeps and hyper-parameter search.

`compare.py` makes a trial of each algorithm and seed. Sweeps and comparisons simulate only the trials that have no
result yet (`points.py`, `trial_runner.py`), and `experiment_folder.py` refuses to mix results of different settings or
data. `web/paper/seed_statistics.py` computes means and intervals over the seeds.
"""
