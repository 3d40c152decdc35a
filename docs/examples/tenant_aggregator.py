"""Maintain a sales total per tenant while tenants are added and removed and workers are being killed."""

import os

from stage import run, sql, three_workers, wait_for

import tenure

SCHEMA = """
CREATE TABLE tenants (name PRIMARY KEY, active DEFAULT 1, total DEFAULT 0, token DEFAULT 0, pid);
CREATE TABLE sales (id INTEGER PRIMARY KEY, tenant, amount);
INSERT INTO tenants (name) VALUES ('acme'), ('globex');
"""
# The fencing token keeps a previous lease holder from overwriting the total.
UPDATE_TOTAL = """
UPDATE tenants SET total = (SELECT coalesce(sum(amount), 0) FROM sales WHERE tenant = ?1), token = ?2, pid = ?3
WHERE name = ?1 AND token <= ?2
"""


def work():
    coordinator = tenure.connect()

    def tenants():
        return sql("SELECT name FROM tenants WHERE active")

    def aggregate(tenant):
        sql(UPDATE_TOTAL, tenant, tenure.assert_leader().token, os.getpid())

    supervisor = tenure.Supervisor(coordinator, tenants, aggregate, refresh=0.2, pause=0.05, lease_time=4)
    tenure.serve(coordinator, supervisor)


def sell(tenant, times):
    for _ in range(times):
        sql("INSERT INTO sales (tenant, amount) VALUES (?, 10)", tenant)


def show():
    with three_workers(SCHEMA) as workers:
        sell("acme", 5)
        sell("globex", 5)
        workers.kill("SELECT pid FROM tenants WHERE name = 'acme' AND total >= 50")
        sell("acme", 25)
        wait_for("SELECT total >= 50 FROM tenants WHERE name = 'globex'")
        sql("UPDATE tenants SET active = 0 WHERE name = 'globex'")
        sql("INSERT INTO tenants (name) VALUES ('initech')")
        sell("initech", 5)
        workers.kill("SELECT pid FROM tenants WHERE name = 'initech' AND total >= 50")
        sell("initech", 15)
        wait_for("SELECT min(total = (SELECT sum(amount) FROM sales WHERE tenant = name)) FROM tenants")
        print(*sql("SELECT name || ': ' || total FROM tenants ORDER BY name"), sep="\n")


run(work, show)
