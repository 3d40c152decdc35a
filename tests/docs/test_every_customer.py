"""Runs the program in docs/jobs/every-customer.md."""

from __future__ import annotations

import sys
from typing import Any
from unittest import mock

import pytest

from tenure.testing import JobDriver
from tests.docs.markdown import examples

pytestmark = pytest.mark.quick


def test_every_customer_gets_a_report_after_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    refusals = [ConnectionRefusedError] * 6
    sent = []

    def send_report(customer: int) -> None:
        if refusals:
            raise refusals.pop()
        sent.append(customer)

    monkeypatch.setitem(sys.modules, "shop", mock.Mock(customer_ids=lambda: range(3), send_report=send_report))
    monkeypatch.setenv("TENURE_CONNECT", "local")
    program: dict[str, Any] = {"__name__": "reports"}
    exec(examples("docs/jobs/every-customer.md")["reports"], program)
    with program["coordinator"], JobDriver([program["reports"], program["report"]], raise_errors=False) as driver:
        driver.advance(24 * 3600)
        assert driver.coordinator.jobs.problems() == []
    assert sorted(sent) == [0, 1, 2]
