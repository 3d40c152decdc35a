"""One benchmark of every feature, on every backend and at two sizes."""
