"""The DynamoDB adapter: ``dynamodb://TABLE``, with the parameters ``region``, ``profile`` and ``endpoint_url``.

It uses boto3, which also locates the credentials. It has been tested only against moto, a DynamoDB emulator.
"""

from __future__ import annotations

import re
import time
from email.utils import parsedate_to_datetime
from typing import Any, Final

from tenure.core.promises import Promises
from tenure.runtime.errors import AuthenticationError, Unavailable, UsageError
from tenure.runtime.extras import extra
from tenure.runtime.threads import call_user_code
from tenure.stores.providers._urls import parts
from tenure.stores.store import Document, Seen, Store

with extra("dynamodb"):
    import boto3
    from botocore.config import Config
    from botocore.exceptions import (
        BotoCoreError,
        ClientError,
        ConnectTimeoutError,
        EndpointConnectionError,
        NoCredentialsError,
        ReadTimeoutError,
    )

# boto3 only supports a fixed timeout per client. Calls to tenure still return within their own timeout, even if the
# request is still running.
TIMEOUT_S: Final = 3.0
_CONDITION_FAILED: Final = "ConditionalCheckFailedException"
_MISSING: Final = "ResourceNotFoundException"


def _now(reply: Any) -> float:
    return parsedate_to_datetime(
        reply["ResponseMetadata"]["HTTPHeaders"]["date"].partition("GMT")[0] + "GMT"
    ).timestamp()


def _seen(item: Any, now: float | None) -> Seen:
    return Seen(None, None, now) if item is None else Seen(item["document"]["S"].encode(), item["version"]["S"], now)


class DynamodbStore(Store):
    """Stores each document as one item, with the namespace as the partition key."""

    scans_in_order = True
    clock_step = 1.0

    def __init__(self, url: str, namespace: str) -> None:
        super().__init__(url, namespace)
        found = parts(url, "region", "profile", "endpoint_url")
        if found.user or found.password or found.path or not re.fullmatch(r"[\w.-]{3,255}", found.hosts):
            raise UsageError(
                "the URL must have the form dynamodb://TABLE",
                "credentials are taken from the standard AWS environment variables, configuration files or IAM roles",
            )
        self._table = found.hosts
        self._options = found.options
        self._client: Any = None
        self._credentials: Any = None

    def _request(self, operation: str, *expected: str, **arguments: object) -> Any:
        """Call a DynamoDB operation. Errors listed in ``expected`` are returned instead of raised."""
        try:
            if self._credentials is not None:
                # Refresh the credentials first, because that may run the profile's ``credential_process``.
                call_user_code(self._credentials.get_frozen_credentials)
            return getattr(self._client, operation)(TableName=self._table, **arguments)
        except (EndpointConnectionError, ConnectTimeoutError) as error:
            raise Unavailable(str(error)) from None
        except ReadTimeoutError:
            # The other idle connections may be dead too.
            self.trim()
            raise
        except NoCredentialsError as error:
            raise AuthenticationError(str(error), "assign an IAM role to the process, or set AWS_PROFILE") from None
        except ClientError as error:
            code = error.response["Error"]["Code"]
            if code in expected:
                return error.response
            if code in ("UnrecognizedClientException", "InvalidSignatureException"):
                raise AuthenticationError(code, "check the AWS credentials, and this machine's clock") from None
            if code in ("AccessDeniedException", "ValidationException", _MISSING):
                raise UsageError(str(error), f"ask an administrator to set up the table:\n{self.setup()}") from None
            raise

    def open(self, timeout: float) -> Promises:
        if self._client is None:
            config = Config(
                connect_timeout=TIMEOUT_S,
                read_timeout=TIMEOUT_S,
                retries={"total_max_attempts": 1},
                max_pool_connections=self.max_connections,
            )
            try:
                session = boto3.Session(
                    region_name=self._options.get("region"), profile_name=self._options.get("profile")
                )
                self._credentials = call_user_code(session.get_credentials)
                self._client = session.client("dynamodb", endpoint_url=self._options.get("endpoint_url"), config=config)
            except (BotoCoreError, ValueError) as error:
                raise UsageError(str(error), "check region, profile and endpoint_url in the URL") from None
        until = time.monotonic() + timeout
        while (table := self._request("describe_table", _MISSING).get("Table")) is None or table[
            "TableStatus"
        ] == "CREATING":
            if time.monotonic() > until:
                raise Unavailable(f"the table {self._table} is still being created")
            if table is None:
                self._request(
                    "create_table",
                    "ResourceInUseException",
                    AttributeDefinitions=[{"AttributeName": name, "AttributeType": "S"} for name in ("pk", "sk")],
                    KeySchema=[{"AttributeName": "pk", "KeyType": "HASH"}, {"AttributeName": "sk", "KeyType": "RANGE"}],
                    BillingMode="PAY_PER_REQUEST",
                )
            time.sleep(0.2)
        regions = "This is a global table. Make sure that all tenure processes use the same region."
        return Promises("dynamodb", poll_interval=2.0, warnings=(regions,) if table.get("Replicas") else ())

    def setup(self) -> str:
        return (
            f"aws dynamodb create-table --table-name {self._table} --billing-mode PAY_PER_REQUEST \\\n"
            "  --attribute-definitions AttributeName=pk,AttributeType=S AttributeName=sk,AttributeType=S \\\n"
            "  --key-schema AttributeName=pk,KeyType=HASH AttributeName=sk,KeyType=RANGE\n"
            "# Allow these actions on it: dynamodb:DescribeTable, GetItem, PutItem, DeleteItem and Query.\n"
        )

    def _key(self, key: str) -> dict[str, object]:
        return {"pk": {"S": self.namespace}, "sk": {"S": key}}

    def read(self, key: str, timeout: float) -> Seen:
        reply = self._request("get_item", Key=self._key(key), ConsistentRead=True)
        return _seen(reply.get("Item"), _now(reply))

    def swap(self, key: str, version: object | None, new: Document | None, timeout: float) -> tuple[bool, Seen]:
        condition: dict[str, Any] = {"ConditionExpression": "attribute_not_exists(sk)"}
        if version is not None:
            condition = {"ConditionExpression": "version = :old", "ExpressionAttributeValues": {":old": {"S": version}}}
        if new is None:
            item = None
            reply = self._request("delete_item", _CONDITION_FAILED, Key=self._key(key), **condition)
        else:
            item = {**self._key(key), "version": {"S": new.id}, "document": {"S": new.value.decode()}}
            reply = self._request("put_item", _CONDITION_FAILED, Item=item, **condition)
        return (False, self.read(key, timeout)) if "Error" in reply else (True, _seen(item, _now(reply)))

    def scan(self, prefix: str, cursor: object | None, timeout: float) -> tuple[dict[str, Seen], object | None]:
        page = self._request(
            "query",
            KeyConditionExpression="pk = :namespace AND sk BETWEEN :first AND :last",
            ExpressionAttributeValues={
                ":namespace": {"S": self.namespace},
                ":first": {"S": prefix or "!"},
                ":last": {"S": prefix + "~"},
            },
            ConsistentRead=True,
            Limit=250,
            **({} if cursor is None else {"ExclusiveStartKey": cursor}),
        )
        return {item["sk"]["S"]: _seen(item, None) for item in page["Items"]}, page.get("LastEvaluatedKey")

    def trim(self) -> None:
        # boto3 can only close all idle connections together. The next request opens a new one.
        self.close()

    def close(self) -> None:
        if self._client is not None:
            self._client.close()
