"""Arguments for the tests that run pytest again on another build of the compiled modules."""

# These tests compare times, which would mostly be those of the sanitizer or the emulator.
WITHOUT_TIMED_TESTS = (
    "--ignore=tests/ext/table/test_costs.py",
    "--deselect=tests/ext/table/test_freeze.py::test_freeze_time_is_independent_of_table_size",
    "--deselect=tests/ext/table/test_queries.py::test_scan_is_not_slower_during_index_growth",
)
