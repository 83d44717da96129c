"""What agents and the coordinator share: messages, recipes, tensor files, errors. Imports no other part of Murmur."""
