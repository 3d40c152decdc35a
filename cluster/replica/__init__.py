"""What runs a node in an application: its lifecycle, its processes and its drain."""
