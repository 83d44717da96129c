"""Lists the cases of a site that has a folder and no table."""
