"""The project in docs/jobs/recipes.md, and scripts that drive it."""

from __future__ import annotations

from pathlib import Path

from tests.docs.markdown import examples
from tests.integrations.support import Servers
from tests.integrations.support_django import FILES, SETTINGS
from tests.support.services import CONFIGURE_STRIPE

RECIPE = examples("docs/jobs/recipes.md")
PREPARE = """
import os, django; django.setup()
from django.core.management import call_command
from shop.models import Customer, Invoice

call_command("migrate", run_syncdb=True, verbosity=0)
numbers = range(int(os.environ["CUSTOMERS"]))
Customer.objects.bulk_create(Customer(stripe_id=f"cus_{n:04}", email=f"{n}@example.com") for n in numbers)
Customer.objects.update(payment_method="pm_card")
amount = int(os.environ.get("AMOUNT", 900))
Invoice.objects.bulk_create(Invoice(customer=each, amount=amount) for each in Customer.objects.all())
"""
TWO_NIGHTS = """
from shop.jobs import bill, billing
from tenure.testing import JobDriver

with JobDriver([billing, bill]) as driver:
    driver.advance(2 * 24 * 3600)
    assert not driver.coordinator.jobs.problems()
print("unpaid:", Invoice.objects.filter(paid=False).count())
"""
OVERLAP = """
from shop.jobs import bill, billing, coordinator
from tenure.testing import eventually

billing.run("monday")
billing.run("tuesday")
with bill:
    eventually(lambda: not list(coordinator.jobs.runs()), 90)
assert Invoice.objects.get().paid
"""
CHANGES = """
import django; django.setup()
from shop.models import Customer, Invoice

Invoice.objects.update(paid=False)
Invoice.objects.filter(customer__stripe_id="cus_0001").update(paid=True)
Invoice.objects.create(customer=Customer.objects.get(stripe_id="cus_0006"), amount=900)
"""


def servers_of(project: Path, settings: str, **variables: str) -> Servers:
    files = {
        "settings.py": SETTINGS + FILES["settings"] + CONFIGURE_STRIPE + settings,
        "shop/models.py": RECIPE["models"],
        "shop/jobs.py": RECIPE["jobs"],
        "prepare.py": PREPARE,
        "first.py": PREPARE + TWO_NIGHTS,
        "overlap.py": PREPARE + OVERLAP,
        "repeat.py": "import django; django.setup()\nfrom shop.models import Invoice" + TWO_NIGHTS,
        "later.py": CHANGES + TWO_NIGHTS,
    }
    return Servers(project, files, DJANGO_SETTINGS_MODULE="settings", **variables)
