"""Creates the table ``tenure_submission``."""

from __future__ import annotations

from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True
    operations = (
        migrations.CreateModel(
            name="Submission",
            fields=[
                ("id", models.CharField(max_length=32, primary_key=True, serialize=False)),
                ("backend", models.CharField(max_length=32)),
                ("job", models.CharField(max_length=100)),
                ("run", models.TextField()),
            ],
            options={"base_manager_name": "hidden", "default_permissions": ()},
            managers=[("hidden", models.Manager())],
        ),
    )
