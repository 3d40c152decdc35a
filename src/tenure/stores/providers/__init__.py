"""The built-in store adapters. ``tenure.stores.lookup`` selects one by URL scheme."""
