"""Kubernetes Leases: ``kubernetes://`` or ``kubernetes://NAMESPACE``, with the parameters ``kubeconfig`` and ``context``.

Each key is one Lease, and its document is an annotation. The official client finds the server, its certificates and the credentials.
The requests bypass its generated methods, which cost time and hide the ``Date`` header.
"""

from __future__ import annotations

import hashlib
import os
import re
import time
from typing import Any, Final
from urllib.parse import urlencode

from tenure.core.errors import AuthenticationError, Unavailable, UsageError
from tenure.core.promises import Promises
from tenure.core.runtime.extras import extra
from tenure.stores.providers._urls import parts
from tenure.stores.store import Document, Seen, Store

with extra("kubernetes"):
    from kubernetes.client import Configuration
    from kubernetes.client.rest import RESTClientObject
    from kubernetes.config import ConfigException, list_kube_config_contexts, load_kube_config
    from kubernetes.config.incluster_config import InClusterConfigLoader

    from tenure.stores.providers._http import HttpServers, Reply

SERVICE_ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"
PAGE: Final = 250
ROLE: Final = """\
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: tenure-leases
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, create, update, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: tenure-leases
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: tenure-leases
subjects:
  - kind: ServiceAccount
    name: default  # the serviceAccountName of your pods
"""


def _words(text: str) -> str:
    """The part of ``text`` that is valid in a name and in a label."""
    return re.sub("[^a-z0-9]+", "-", text.lower())[:44].strip("-")


def _left_s(until: float) -> float:
    """urllib3 needs a positive timeout."""
    return max(0.001, until - time.monotonic())


def _seen(lease: Any, now: float | None) -> Seen:
    """The version includes the ``uid``. Without it, an update would create a deleted Lease again."""
    metadata = lease["metadata"]
    return Seen(
        metadata.get("annotations", {}).get("tenure/document", "").encode(),
        (metadata["uid"], metadata["resourceVersion"]),
        now,
    )


class KubernetesStore(Store):
    """See ``Store``."""

    clock_step = 1.0

    def __init__(self, url: str, namespace: str) -> None:
        super().__init__(url, namespace)
        found = parts(url, "kubeconfig", "context")
        if found.user or found.password or found.path or not re.fullmatch("[a-z0-9-]{0,63}", found.hosts):
            raise UsageError(
                "the URL must be kubernetes:// or kubernetes://NAMESPACE",
                "the server and the account come from the pod or a kubeconfig",
            )
        self._kubernetes_namespace, self._options = found.hosts, found.options
        self._configuration: Any = None
        self._server: HttpServers | None = None
        self._leases = ""
        self._allowed: set[str] = set()

    def _configure(self, configuration: Any) -> str:
        """Use a kubeconfig if there is one, as kubectl does, or else the pod's account. Returns the default Kubernetes namespace."""
        files = self._options.get("kubeconfig") or os.environ.get("KUBECONFIG") or "~/.kube/config"
        if self._options or any(os.path.exists(os.path.expanduser(each)) for each in files.split(os.pathsep)):
            wanted = self._options.get("context")
            load_kube_config(files, wanted, configuration, persist_config=False)
            contexts, current = list_kube_config_contexts(files)
            return str(
                next((each for each in contexts if each["name"] == wanted), current)["context"].get(
                    "namespace", "default"
                )
            )
        InClusterConfigLoader(f"{SERVICE_ACCOUNT}/token", f"{SERVICE_ACCOUNT}/ca.crt").load_and_set(configuration)
        with open(f"{SERVICE_ACCOUNT}/namespace") as file:
            return file.read().strip()

    def open(self, timeout: float) -> Promises:
        if self._server is None:
            configuration = self._configuration = Configuration()
            try:
                default = self._configure(configuration)
            except Exception as error:
                # A parser's message quotes the file, with its token.
                reason = error if isinstance(error, (ConfigException, OSError)) else type(error).__name__
                raise UsageError(
                    f"no cluster is configured: {reason}", "mount the pod's service account, or set KUBECONFIG"
                ) from None
            self._leases = f"/apis/coordination.k8s.io/v1/namespaces/{self._kubernetes_namespace or default}/leases"
            self._server = HttpServers(
                [configuration.host.rstrip("/")], lambda: RESTClientObject(configuration).pool_manager
            )
        self.read("root", timeout)
        unchecked = "The API server's certificate is not checked. Remove insecure-skip-tls-verify from the kubeconfig."
        return Promises(
            "kubernetes", poll_interval=2.0, warnings=() if self._configuration.verify_ssl else (unchecked,)
        )

    def setup(self) -> str:
        return ROLE

    def _name(self, key: str) -> str:
        return f"tenure-{_words(key) or 'key'}-{hashlib.sha256(f'{self.namespace}/{key}'.encode()).hexdigest()[:24]}"

    def _labels(self, key: str) -> dict[str, str]:
        """The labels of all keys that start with ``key``."""
        kind, slash, _ = key.partition("/")
        return {"tenure/namespace": _words(self.namespace), **({"tenure/kind": _words(kind)} if slash else {})}

    def _ask(self, method: str, path: str, body: object, timeout: float) -> Reply:
        """The reply is a success, a conflict, or says that this Lease is absent."""
        assert self._server is not None
        # This also reads a rotated token.
        headers = {each["key"]: each["value"] for each in self._configuration.auth_settings().values() if each["value"]}
        operation, until = method + path[:1], time.monotonic() + timeout
        reply = self._server.ask(method, self._leases + path, body, headers, timeout)
        if reply.status in (401, 403) and operation not in self._allowed:
            # A server that is starting refuses every account. So only a refusal after it has reported ready is final.
            ready = self._server.ask("GET", "/readyz", None, headers, _left_s(until))
            if ready.status not in (200, 401):
                raise Unavailable(f"the API server is not ready: {reply}")
            reply = self._server.ask(method, self._leases + path, body, headers, _left_s(until))
        if reply.status in (200, 201, 409) or (
            reply.status == 404 and reply.body.get("details", {}).get("kind") == "leases"
        ):
            self._allowed.add(operation)
            return reply
        # An API server that has just started refuses accounts until it has loaded their roles.
        if reply.status == 429 or (reply.status in (401, 403, 404) and operation in self._allowed):
            raise Unavailable(str(reply))
        if reply.status == 401:
            raise AuthenticationError(str(reply), "check the credentials of the kubeconfig or the pod")
        if reply.status == 403:
            raise UsageError(str(reply), f"apply this in the Kubernetes namespace, with kubectl apply -f:\n{ROLE}")
        if reply.status == 404:
            raise UsageError(str(reply), "create the Kubernetes namespace, or name another one in the URL")
        raise OSError(str(reply))

    def read(self, key: str, timeout: float) -> Seen:
        reply = self._ask("GET", f"/{self._name(key)}", None, timeout)
        return Seen(None, None, reply.now) if reply.status == 404 else _seen(reply.body, reply.now)

    def swap(self, key: str, version: object | None, new: Document | None, timeout: float) -> tuple[bool, Seen]:
        name = self._name(key)
        expected = {"uid": version[0], "resourceVersion": version[1]} if isinstance(version, tuple) else {}
        if new is None:
            reply = self._ask("DELETE", f"/{name}", {"preconditions": expected}, timeout)
        else:
            annotations = {"tenure/key": key, "tenure/document": new.value.decode()}
            lease = {
                "metadata": {"name": name, "labels": self._labels(key), "annotations": annotations, **expected},
                "spec": {"holderIdentity": new.holder},
            }
            reply = self._ask("PUT", f"/{name}", lease, timeout) if expected else self._ask("POST", "", lease, timeout)
        if reply.status >= 400:
            return False, self.read(key, timeout)
        return True, Seen(None, None, reply.now) if new is None else _seen(reply.body, reply.now)

    def scan(self, prefix: str, cursor: object | None, timeout: float) -> tuple[dict[str, Seen], object | None]:
        selector = ",".join(f"{label}={value}" for label, value in self._labels(prefix).items())
        page = self._ask(
            "GET", "?" + urlencode({"labelSelector": selector, "limit": PAGE, "continue": cursor or ""}), None, timeout
        ).body
        found = {}
        for lease in page["items"]:
            key = lease["metadata"].get("annotations", {}).get("tenure/key", "")
            if key.startswith(prefix) and lease["metadata"]["name"] == self._name(key):
                found[key] = _seen(lease, None)
        return found, page["metadata"].get("continue") or None

    def trim(self) -> None:
        if self._server is not None:
            self._server.trim()

    def close(self) -> None:
        if self._server is not None:
            self._server.close()
