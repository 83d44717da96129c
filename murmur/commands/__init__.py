"""The commands of `murmur`. Each file or folder is named after its command."""
