"""`murmur client …`: the commands of an organization that takes part in runs."""
