"""Recipes: their tables, and how a run's settings follow from the user's choices and the task. See `resolve`.

Commands, the dashboard's form and Python only collect the user's `Choices`. The machine that has the task's code
describes it as a `TaskProfile` (`engine/inspect/profile.py`). `resolve.py` turns the two into a recipe and its
`Provenance`, for simulations and real runs alike. `inputs.py` declares what each kind of code supports.

A run trains a model, answers a study's question, evaluates a model, describes scans or computes shared values.
`protocol/run_kinds.py` derives this kind from the algorithm's name, and has one table of the rules for each kind.
"""
