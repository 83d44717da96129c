"""The documented import path of `recipe_sections`."""

from .recipe_sections import *  # noqa: F403
