"""What a regression needs beside its estimates: guards, errors, tests, differences between sites, performance."""
