"""Reads files in threads, and keeps their inputs and features in the site's cache."""
