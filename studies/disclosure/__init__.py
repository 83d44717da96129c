"""Disclosure control: what every analysis passes through before a site sends a value. See docs/disclosure.md."""
