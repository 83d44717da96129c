"""Many clients trained in one computation.

1. `support.py` checks the recipe and the model, and `trainings.py` draws each client's batches.
2. Compiled kernels train a small sequential model (`compiled.py`). Torch trains any other, for groups of clients at
   once (`group_trainer.py`).
3. `backend.py` gets the weighted sum, or each client's update, which `uploads.py` turns into a site's upload.

Before the first result is used, two clients must get the same result as they would at a site
(`simulation/backends/trial.py`).
"""
