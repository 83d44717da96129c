"""The machine and its libraries: files, folders, variables, proxies, threads and TOML."""
