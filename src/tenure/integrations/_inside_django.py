"""Lets the scheduler integrations use Django's settings if there are any, without requiring Django."""

from __future__ import annotations

import os
import sys
from typing import Any


def django_settings() -> dict[str, Any]:
    """Return the ``TENURE`` setting of the current Django project, or an empty dict outside of Django."""
    conf = sys.modules.get("django.conf")
    if conf is None or not (conf.settings.configured or os.environ.get("DJANGO_SETTINGS_MODULE")):
        return {}
    from tenure.integrations.django._settings import project_settings

    return project_settings()
