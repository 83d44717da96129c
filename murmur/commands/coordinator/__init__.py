"""`murmur coordinator …`: the commands of a coordinator's operator."""
