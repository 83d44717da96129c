"""Queries that turn the rows of runs and rounds into views."""
