"""The seed of all random tests. Set MURMUR_SEED to try other numbers."""

import os

SEED = int(os.environ.get("MURMUR_SEED") or 1)
