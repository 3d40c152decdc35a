"""What applications use of a backend: the coordinator, and its leases, records and watches."""
