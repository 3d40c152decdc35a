"""Stands in for your own code and data. Nothing here uses tenure, and tenure does not use this database."""

import logging
import os
import sqlite3
from contextlib import closing

log = logging.getLogger("shop")

MIGRATIONS = {
    1: "CREATE TABLE tenants (name TEXT); INSERT INTO tenants VALUES ('acme'), ('globex'), ('initech')",
    2: "ALTER TABLE tenants ADD COLUMN currency TEXT",
}


def connect():
    return closing(sqlite3.connect(os.environ.get("SHOP_DATABASE", "shop.db"), timeout=30))


def schema_version():
    with connect() as database:
        return database.execute("PRAGMA user_version").fetchone()[0]


def migrate_to(version):
    # The change and its marker commit together, so a crash leaves both or neither.
    with connect() as database:
        database.executescript(f"BEGIN; {MIGRATIONS[version]}; PRAGMA user_version = {version}; COMMIT")
    log.info("migrated to version %s", version)


def list_tenants():
    with connect() as database:
        return [name for (name,) in database.execute("SELECT name FROM tenants")]


def consume_batch():
    log.info("consumed a batch")


def send_mail():
    log.info("sent mail")


def aggregate(tenant):
    log.info("aggregated %s", tenant)


def refresh_prices():
    log.info("refreshed the prices")


def charge(order, idempotency_key):
    log.info("charged order %s", order)


def ship(order, idempotency_key):
    log.info("shipped order %s", order)


def restock(item):
    log.info("restocked item %s", item)
