"""Who may sign in and what they did: accounts, credentials and the audit log."""
