"""For schedulers, which may run inside a Django project or without Django."""

from __future__ import annotations

import os
import sys
from typing import Any


def django_settings() -> dict[str, Any]:
    """The settings of the Django project that this process belongs to. Empty in any other process."""
    conf = sys.modules.get("django.conf")
    if conf is None or not (conf.settings.configured or os.environ.get("DJANGO_SETTINGS_MODULE")):
        return {}
    from tenure.integrations.django._settings import project_settings

    return project_settings()
