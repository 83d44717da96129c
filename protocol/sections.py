"""The documented import path of the sections that `recipe_sections` lists."""

from .recipe_sections import *  # noqa: F403
