"""`murmur run …`: the commands that start, follow and manage runs."""
