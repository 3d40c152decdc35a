"""One module for each store. ``tenure.stores.lookup`` finds them by the scheme of a URL."""
