"""The applications for ``bench.kills``. Each runs periodic jobs without a lock, with a Redis lock or with tenure."""
