"""The real server of each program in docs/consumers.md. Each keeps its messages when it is restarted."""

from __future__ import annotations

import asyncio
import signal
import socket
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.docs.markdown import typed
from tests.stores.support_servers import USER, Postgres, Redis, Server
from tests.support.nodes import free_ports
from tests.support.required import library, program


class Broker(Server):
    """A server that accepts numbered messages.

    Attributes:
        variables: the environment in which the printed program finds the server.
        acknowledged_together: how many messages one acknowledgment covers, and a crash may therefore repeat.
        forgets_acknowledgments: whether a restart of the server may repeat any number of messages.
    """

    patience_s = 180.0
    variables: dict[str, str]
    acknowledged_together = 1
    forgets_acknowledgments = False

    def execute(self, *words: Any) -> Any:
        socket.create_connection(("127.0.0.1", self.port)).close()

    def prepare(self) -> None:
        """Do what has to be done once, before the first message is published."""

    def keeps_messages(self) -> bool:
        """Return false for as long as a message would be dropped because nobody has subscribed yet."""
        return True

    def publish(self, bodies: Sequence[str]) -> None:
        """Publish these messages, on a new connection."""
        raise NotImplementedError


class RedisStream(Redis, Broker):
    def __init__(self) -> None:
        super().__init__("appendonly yes")
        self.variables = {"REDIS_URL": self.url}

    def prepare(self) -> None:
        self.execute(*typed("docs/consumers.md", "XGROUP CREATE").split())

    def publish(self, bodies: Sequence[str]) -> None:
        for body in bodies:
            self.execute("XADD", "orders", "*", "body", body)


class Mosquitto(Broker):
    # Mosquitto saves its sessions when it shuts down.
    stop_signal, user = signal.SIGTERM, USER

    def __init__(self) -> None:
        command = program("mosquitto", "mosquitto")
        library("mosquitto", "paho")
        self.send = library("mosquitto", "paho.mqtt.publish")
        super().__init__()
        settings = f"listener {self.port} 127.0.0.1\nallow_anonymous true\npersistence true\n"
        Path(self.home, "mosquitto.conf").write_text(f"{settings}log_dest file log\nlog_type subscribe\n")
        self.command = [command, "-c", "mosquitto.conf"]
        self.variables = {"MQTT_HOST": "127.0.0.1", "MQTT_PORT": str(self.port)}

    def keeps_messages(self) -> bool:
        return "orders" in Path(self.home, "log").read_text()

    def publish(self, bodies: Sequence[str]) -> None:
        self.send.multiple([("orders", body, 1) for body in bodies], "127.0.0.1", self.port)


class Feed(Broker):
    def __init__(self) -> None:
        library("websockets", "websockets")
        super().__init__()
        Path(self.home, "feed").touch()
        self.command = [sys.executable, str(Path(__file__).with_name("program_feed.py")), str(self.port)]
        self.variables = {"FEED_URL": f"ws://127.0.0.1:{self.port}/", "no_proxy": "127.0.0.1"}

    def publish(self, bodies: Sequence[str]) -> None:
        with Path(self.home, "feed").open("a") as feed:
            feed.writelines(f"{body}\n" for body in bodies)


class ReplicationSlot(Postgres, Broker):
    acknowledged_together = 3
    forgets_acknowledgments = True

    def __init__(self) -> None:
        library("postgresql", "psycopg2")
        super().__init__()
        self.command += ["-c", "wal_level=logical"]
        self.variables = {"DATABASE_URL": self.url}

    def prepare(self) -> None:
        self.execute("CREATE TABLE orders (body text)")
        self.execute(typed("docs/consumers.md", "pg_create_logical_replication_slot"))

    def publish(self, bodies: Sequence[str]) -> None:
        for start in range(0, len(bodies), self.acknowledged_together):
            transaction = list(bodies[start : start + self.acknowledged_together])
            self.execute("INSERT INTO orders SELECT unnest(%s::text[])", [transaction])


class RabbitMQ(Broker):
    stop_signal = signal.SIGTERM

    def __init__(self) -> None:
        self.aio_pika, command = library("rabbitmq", "aio_pika"), program("rabbitmq", "rabbitmq-server")
        port_mapper = program("rabbitmq", "epmd")
        super().__init__()
        # Otherwise Erlang would start its port mapper as a daemon, which outlives the test.
        self.port_mapper = Server()
        self.port_mapper.command = [port_mapper, "-address", "127.0.0.1", "-port", str(self.port_mapper.port)]
        Path(self.home, "rabbitmq.conf").write_text(
            f"listeners.tcp.1 = 127.0.0.1:{self.port}\ndistribution.listener.interface = 127.0.0.1\n"
        )
        self.command = [
            "env",
            f"HOME={self.home}",
            f"ERL_EPMD_PORT={self.port_mapper.port}",
            # Erlang's schedulers would spin while they wait, which starves a busy machine.
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS=+S 1 +sbwt none +sbwtdcpu none +sbwtdio none",
            "RABBITMQ_NODENAME=rabbit@localhost",
            f"RABBITMQ_DIST_PORT={free_ports(1)[0]}",
            f"RABBITMQ_CONFIG_FILE={self.home}/rabbitmq.conf",
            f"RABBITMQ_MNESIA_BASE={self.home}",
            f"RABBITMQ_LOG_BASE={self.home}",
            command,
        ]
        self.variables = {"AMQP_URL": f"amqp://127.0.0.1:{self.port}/"}

    @contextmanager
    def running(self) -> Iterator[Any]:
        with self.port_mapper.running(), super().running():
            yield self

    def publish(self, bodies: Sequence[str]) -> None:
        async def send() -> None:
            async with await self.aio_pika.connect(self.variables["AMQP_URL"]) as connection:
                channel = await connection.channel()
                await channel.declare_queue("orders", durable=True)
                for body in bodies:
                    message = self.aio_pika.Message(body.encode(), delivery_mode=2)
                    await channel.default_exchange.publish(message, "orders")

        asyncio.run(send())

    def delete_queue(self) -> None:
        async def delete() -> None:
            async with await self.aio_pika.connect(self.variables["AMQP_URL"]) as connection:
                channel = await connection.channel()
                await channel.queue_delete("orders")

        asyncio.run(delete())


BROKERS: dict[str, type[Broker]] = {
    "redis": RedisStream,
    "mqtt": Mosquitto,
    "websocket": Feed,
    "postgresql": ReplicationSlot,
    "rabbitmq": RabbitMQ,
}
