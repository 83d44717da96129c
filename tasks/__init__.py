"""Built-in tasks. They use only the public task interface, so a copy of one is a start for your own."""
