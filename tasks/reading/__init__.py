"""From a site's table or folder to checked examples, each with a person and a split. Start at `cases`."""
