"""The database under the store: connections, transactions, migrations and copies."""
