"""Imports torch in the fork server, once for all ranks and scripts.

Imported objects are permanent. Garbage collection on them would slow the import and copy their memory into each rank.
"""

import gc

__all__ = ["_dynamo", "rank_process", "script_main"]

gc.disable()
try:
    from ..script.inside import main as script_main
    from . import rank_process

    # isort: split
    from torch import _dynamo  # optimizers import it at their first step
finally:
    gc.freeze()
    gc.enable()
