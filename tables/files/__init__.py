"""File formats and databases, each read as rows of text."""
