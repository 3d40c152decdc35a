"""A real MySQL or MariaDB server."""

from __future__ import annotations

import importlib
import os
import subprocess
from typing import Any

from tests.stores.support_providers import certificates
from tests.stores.support_servers import Server
from tests.support.required import lacks, needs, program


class Mysql(Server):
    patience_s = 60.0

    def __init__(self, kind: str) -> None:
        name = {"mysql": "mysqld", "mariadb": "mariadbd"}[kind]
        needs(kind, "pymysql", name)
        if kind == "mysql" and b"MariaDB" in subprocess.check_output([program(kind, name), "--version"]):
            lacks(kind, "mysqld is MariaDB's")
        super().__init__()
        self.kind, self.authority = kind, certificates(self.home)
        self.url = f"{kind}+pymysql://root@127.0.0.1:{self.port}/shop"
        self.command = [
            program(kind, name),
            "--no-defaults",
            f"--datadir={self.home}/data",
            *["--user=root"] * (os.getuid() == 0),
        ]
        os.mkdir(f"{self.home}/data")
        initialize = "--initialize-insecure" if kind == "mysql" else "--bootstrap"
        subprocess.run([*self.command, initialize], input=b"", capture_output=True, check=True)
        self.command += ["--bind-address=127.0.0.1", f"--port={self.port}", f"--socket={self.home}/socket"]
        self.command += [f"--ssl-cert={self.home}/server.pem", f"--ssl-key={self.home}/server.pem"]
        self.command += ["--mysqlx=OFF" if kind == "mysql" else "--skip-grant-tables"]

    def execute(self, *words: Any) -> Any:
        with importlib.import_module("pymysql").connect(
            host="127.0.0.1", port=self.port, user="root", autocommit=True
        ) as connection:
            for statement in words:
                connection.cursor().execute(statement)
