"""Selection of clients, combination of updates, and the server's step; shared by the coordinator and the simulation.

FedAvg, FedProx, SCAFFOLD and FedNova are built in. The trainer changes the gradients before each step
(`engine/training/gradient_hooks.py`). The server rescales the mean (`control_variates.py`) and steps its optimizer
(`server.py`).

So is `auto`. A run that can't use it falls back to FedAvg (`protocol/recipes/auto.py`). Sites repeat their data and
correct their gradients (`engine/training/correction.py`) with the mean gradient that the server keeps (`auto_step.py`).

Any other algorithm runs from its file, which must have the run's hash or revision (`algorithm/installed.py`):

1. The server calls its `ask` to plan a round (`rounds/algorithms.py`).
2. If the site's policy allows it, the trainer calls `use` and `work` (`engine/training/custom_algorithm.py`). The
   result must match the algorithm's declaration (`algorithm/declared.py`).
3. That result is described like a model (`protocol/algorithms.py`), so it is masked and added like any update.
4. The server calls `step`.
"""
