"""Which of the released commit's tests run its printed programs, and what has changed for them since.

All paths and names in this file are those of the released commit.
"""

from __future__ import annotations

from typing import NamedTuple


class Broken(NamedTuple):
    """A printed program that no longer works, on purpose.

    Attributes:
        page: the page that prints it.
        example: the name of its example, or a piece of its command.
        step: the heading of its upgrade step in ``CHANGELOG.md``.
        tests: the ids of the tests that fail because of it.
        needs_luck: those tests fail only if a kill happens to interrupt a step, so their failure is not checked.
    """

    page: str
    example: str
    step: str
    tests: tuple[str, ...]
    needs_luck: bool = False


BROKEN: tuple[Broken, ...] = (
    Broken(
        "docs/dashboard.md",
        "django_urls",
        "Name a permission for the staff who use Django's dashboard",
        (
            "tests/web/test_hosted.py::test_django_staff_user_with_the_named_permission_runs_commands",
            "tests/web/test_hosted.py::test_django_lets_staff_look_and_superusers_act_with_the_csrf_token",
        ),
    ),
    *(
        Broken(
            f"docs/examples/{name}.py",
            "done=sent, token=doubt.token",
            "Pass `--result` with `--done`",
            (f"tests/docs/test_situations.py::test_example_prints_expected_output[docs/examples/{name}.py]",),
            needs_luck=True,
        )
        for name in ("orders", "welcome_mail")
    ),
)

# A released test may rely on a private name or on the wording of a message, and both may change without an upgrade
# step. These replacements follow such changes. They only apply to the tests, and never to what the pages print.
REPLACED_IN_TESTS = {
    "tenure.recipes.MigrationGate": "tenure.MigrationGate",
    "step_table.CREATE.": "step_table.CREATE_STEPS.",
    "replica.replica import REPORT_WAITING_S": "replica.readiness import REPORT_WAITING_S",
    "tenure.jobs.submission.threading": "tenure.jobs.adding.threading",
    # The check tenure.W004 is gone.
    '"tenure.E001 tenure.W004", "tenure.E001", "tenure.W002", "tenure.W004"]': (
        '"tenure.E001", "tenure.E001", "tenure.W002", ""]'
    ),
    # The tests' environment has both PostgreSQL drivers.
    '\nINSTALLED_APPS = ["shop", "tenure.integrations.django"]\n': (
        '\nINSTALLED_APPS = ["shop", "tenure.integrations.django"]\nSILENCED_SYSTEM_CHECKS = ["tenure.E002"]\n'
    ),
    # The tests' own operators follow the upgrade step about ``--result``.
    "{' '.join(happened)} --done": "{' '.join(happened)} --done --result null",
    '@example.com" in before)': '@example.com" in before, result=None)',
}

# The other modules of tests/docs compare the pages with the source, check their links, or repeat these programs.
_DOCS = """
    coming_from daemon dashboard debuggers deployment embedded every_customer examples existing_application fencing
    guide ko leader operators outbox pages periods rate_limits real_daemons retries schedules security situations
    steps stores testing_your_code transactions tutorial unhealthy_replicas
"""
_INTEGRATIONS = """
    billing django django_deployment django_examples fastapi flask migration_recipes nightly_mail others schedulers
"""
# The released commit has these tests only in its campaign tier. Of all others, the quick and full tiers are enough.
ONLY_IN_CAMPAIGN = (
    "tests/docs/consumers/test_consumers.py::test_handover_in_the_middle_of_a_message[rabbitmq]",
    "tests/docs/test_once.py",
)
# Each of these is run by a pytest of its own.
TESTS = (
    *ONLY_IN_CAMPAIGN,
    *(f"tests/docs/test_{name}.py" for name in _DOCS.split()),
    *(f"tests/integrations/test_{name}.py" for name in _INTEGRATIONS.split()),
    "tests/docs/consumers/test_consumers.py",
    "tests/docs/nights/test_month.py",
    "tests/docs/nights/test_stopping.py",
    "tests/docs/printed/test_faults.py",
    "tests/docs/printed/test_long_calls.py",
    "tests/docs/test_monitoring.py::test_the_node_of_the_page_shows_who_leads",
    "tests/docs/test_monitoring.py::test_the_page_of_a_server_adds_up_its_workers",
    "tests/integrations/test_apscheduler.py::test_documented_example_runs",
    "tests/integrations/test_apscheduler.py::test_documented_unit_test_passes",
    "tests/integrations/test_celery.py::test_a_task_does_not_overlap_itself_on_two_prefork_workers",
    "tests/integrations/test_celery.py::test_another_beat_takes_over_when_leader_is_killed",
    "tests/integrations/test_celery.py::test_documented_unit_tests_pass",
    "tests/integrations/test_opentelemetry.py::test_documented_example_runs",
    "tests/integrations/test_sentry.py::test_example_runs",
    "tests/observe/test_job_observers.py::test_example_runs",
    "tests/recipes/test_sharded_tenants.py",
    "tests/web/test_hosted.py",
)
