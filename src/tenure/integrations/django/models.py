"""The app's only model, which is private to tenure."""

from __future__ import annotations

from django.db import models


class _Hidden(models.Manager):
    """Keeps ``dumpdata`` away from the table, which may not exist yet, and whose rows ``loaddata`` would repeat."""

    def get_queryset(self) -> models.QuerySet:
        return super().get_queryset().none()


class Submission(models.Model):
    """A run that a transaction has submitted, and that its backend may not have yet.

    Attributes:
        id: the Unix time in nanoseconds and a random number, each as 16 hexadecimal digits. A sequence would not do,
            because MySQL does not return the ids of several new rows, and a failover can issue them again.
        backend: the backend's id, or the hash of its address if the submitting process had never reached it.
        run: the run's record, as JSON.
    """

    id = models.CharField(max_length=32, primary_key=True)
    backend = models.CharField(max_length=32)
    job = models.CharField(max_length=100)
    run = models.TextField()

    hidden = _Hidden()
    objects = models.Manager()

    class Meta:
        base_manager_name = "hidden"
        default_permissions = ()
