"""Formulas and filters. They are data: sites evaluate a fixed list of functions, and never run received code."""
