"""Recipes: their tables, and how a run's settings follow from the user's choices and the task. See `resolve`."""
