"""Training scripts as tasks. Each start of a script has its own process, whose code is in `inside`.

1. The script runs in a forked process (`process.py`), which answers the engine's requests whenever the script pauses
   (`inside/requests.py`).
2. `murmur.shared` returns the value that is stored with the model. If there is no model yet, it waits for the sums over
   all sites (`engine/shared/values.py`).
3. The script, or its trainer's callback, calls `murmur.epochs` (`inside/execution.py`). The engine gets a task with a
   copy of the model's tensors (`task.py`).
4. Each round loads the shared weights, lets the script validate and save them, and trains the next epoch (`rounds.py`).
   The script pauses when its loop over the training loader ends (`inside/course.py`).

With `test`, an earlier start shows how the loop calls its model (`trial.py`).

`inside/patches.py` lists all that Murmur replaces in libraries.
"""

SCRIPT_MODULES = ("murmur.engine.script.inside.main",)  # what a fork server imports for scripts
