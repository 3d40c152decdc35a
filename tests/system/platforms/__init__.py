"""The files in ``deploy/`` and the commands of the docs, on real Kubernetes, Compose and systemd."""
