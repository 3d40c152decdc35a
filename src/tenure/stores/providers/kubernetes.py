"""The Kubernetes adapter: ``kubernetes://`` or ``kubernetes://NAMESPACE``.

The optional parameters are ``kubeconfig`` and ``context``. The official client library locates the API server, its
certificates and the credentials. Requests bypass the library's generated methods, which are slow and hide the ``Date``
header.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import re
import time
from typing import Any, Final
from urllib.parse import urlencode

from tenure.core.limits import JOB_CONTROLS
from tenure.core.promises import Promises
from tenure.runtime.errors import AuthenticationError, Unavailable, UsageError
from tenure.runtime.extras import extra
from tenure.runtime.threads import call_user_code
from tenure.stores.providers._urls import parts
from tenure.stores.store import RECORDS, Document, Seen, Store

with extra("kubernetes"):
    from kubernetes.client import Configuration
    from kubernetes.client.rest import RESTClientObject
    from kubernetes.config import ConfigException, list_kube_config_contexts, load_kube_config
    from kubernetes.config.incluster_config import InClusterConfigLoader

    from tenure.stores.providers._http import HttpServers, Reply

SERVICE_ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"
PAGE: Final = 250
# Workers keep scanning these few records. The API server leaves out the documents that have the label below.
_CONTROLS: Final = RECORDS + JOB_CONTROLS
_NOT_A_CONTROL: Final = "tenure/not-a-control"
ROLE: Final = """\
apiVersion: v1
kind: ServiceAccount
metadata: {{name: tenure-leases{pods}}}  # Set this as the serviceAccountName of the pods that use tenure.
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{name: tenure-leases{leases}}}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, create, update, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{name: tenure-leases{leases}}}
roleRef: {{apiGroup: rbac.authorization.k8s.io, kind: Role, name: tenure-leases}}
subjects:
  - {{kind: ServiceAccount, name: tenure-leases{pods}}}
"""
# This is not a valid name, so the manifest cannot be applied until it has been replaced.
_UNKNOWN_NAMESPACE: Final = "NAMESPACE_OF_YOUR_PODS"


def _slug(text: str) -> str:
    """Convert ``text`` to a slug that is valid in both an object name and a label."""
    return re.sub("[^a-z0-9]+", "-", text.lower())[:44].strip("-")


def _left_s(until: float) -> float:
    """Return the seconds until ``until``, but at least 1 ms, because urllib3 requires a positive timeout."""
    return max(0.001, until - time.monotonic())


def _seen(lease: Any, now: float | None) -> Seen:
    """Convert a Lease object. The version includes ``uid``, so that an update cannot recreate a deleted Lease."""
    metadata = lease["metadata"]
    return Seen(
        metadata.get("annotations", {}).get("tenure/document", "").encode(),
        (metadata["uid"], metadata["resourceVersion"]),
        now,
    )


class KubernetesStore(Store):
    """Stores each document in an annotation of its own Lease object."""

    clock_step = 1.0
    clock_source = "gateway"

    def __init__(self, url: str, namespace: str) -> None:
        super().__init__(url, namespace)
        found = parts(url, "kubeconfig", "context")
        if found.user or found.password or found.path or not re.fullmatch("[a-z0-9-]{0,63}", found.hosts):
            raise UsageError(
                "the URL must have the form kubernetes:// or kubernetes://NAMESPACE",
                "the API server and credentials are taken from the pod's service account or from a kubeconfig file",
            )
        self._kubernetes_namespace = found.hosts
        self._options = found.options
        self._configuration: Any = None
        self._server: HttpServers | None = None
        self._leases = ""
        self._allowed: set[str] = set()

    def _kubeconfig(self) -> str:
        """Return the kubeconfig files if there are any, as kubectl does, or "" to use the pod's service account."""
        files = self._options.get("kubeconfig") or os.environ.get("KUBECONFIG") or "~/.kube/config"
        exists = any(os.path.exists(os.path.expanduser(each)) for each in files.split(os.pathsep))
        return files if self._options or exists else ""

    def _own_namespace(self) -> str:
        """Return the Kubernetes namespace of the kubeconfig's context, or of the pod."""
        if files := self._kubeconfig():
            contexts, current = list_kube_config_contexts(files)
            chosen = next((each for each in contexts if each["name"] == self._options.get("context")), current)
            return str(chosen["context"].get("namespace", "default"))
        with open(f"{SERVICE_ACCOUNT}/namespace") as file:
            return file.read().strip()

    def _configure(self, configuration: Any) -> str:
        """Load the address and the credentials, and return the default Kubernetes namespace."""
        if files := self._kubeconfig():
            load_kube_config(files, self._options.get("context"), configuration, persist_config=False)
        else:
            InClusterConfigLoader(f"{SERVICE_ACCOUNT}/token", f"{SERVICE_ACCOUNT}/ca.crt").load_and_set(configuration)
        return self._own_namespace()

    def open(self, timeout: float) -> Promises:
        if self._server is None:
            configuration = self._configuration = Configuration()
            try:
                default = call_user_code(self._configure, configuration)
            except Exception as error:
                # A parser error may quote the file, including its token, so report only the error's type.
                reason = error if isinstance(error, (ConfigException, OSError)) else type(error).__name__
                raise UsageError(
                    f"no cluster is configured: {reason}", "mount the pod's service account, or set KUBECONFIG"
                ) from None
            self._leases = f"/apis/coordination.k8s.io/v1/namespaces/{self._kubernetes_namespace or default}/leases"
            self._server = HttpServers(
                [configuration.host.rstrip("/")], lambda: RESTClientObject(configuration).pool_manager
            )
        self.read("root", timeout)
        unchecked = "The API server's certificate is not verified. Remove insecure-skip-tls-verify from the kubeconfig."
        return Promises(
            "kubernetes", poll_interval=2.0, warnings=() if self._configuration.verify_ssl else (unchecked,)
        )

    def setup(self) -> str:
        return self._manifest

    @functools.cached_property
    def _manifest(self) -> str:
        if not self._kubernetes_namespace:
            return ROLE.format(leases="", pods="")
        pods = _UNKNOWN_NAMESPACE
        with contextlib.suppress(Exception):
            pods = self._own_namespace()
        # A binding looks for the account in its own namespace unless it names another.
        role = ROLE.format(leases=f', namespace: "{self._kubernetes_namespace}"', pods=f', namespace: "{pods}"')
        # With a Namespace object in it, applying or deleting the manifest would damage a namespace that is in use.
        return f"# If it does not exist yet, first run: kubectl create namespace {self._kubernetes_namespace}\n{role}"

    def _name(self, key: str) -> str:
        return f"tenure-{_slug(key) or 'key'}-{hashlib.sha256(f'{self.namespace}/{key}'.encode()).hexdigest()[:24]}"

    def _labels(self, key: str) -> dict[str, str]:
        """Return the Kubernetes labels for a key. For a key prefix, these are the labels that all its keys share."""
        kind, slash, _ = key.partition("/")
        return {"tenure/namespace": _slug(self.namespace), **({"tenure/kind": _slug(kind)} if slash else {})}

    def _selector(self, prefix: str) -> str:
        terms = [f"{label}={value}" for label, value in self._labels(prefix).items()]
        if prefix.startswith(_CONTROLS):
            terms.append(f"!{_NOT_A_CONTROL}")
        return ",".join(terms)

    def _request(self, method: str, path: str, body: object, timeout: float) -> Reply:
        """Send a request, and raise unless the response is a success, a conflict or a missing Lease."""
        assert self._server is not None
        # ``auth_settings`` also reloads the token if it has been rotated, which may run a credential plugin.
        settings = call_user_code(self._configuration.auth_settings)
        headers = {each["key"]: each["value"] for each in settings.values() if each["value"]}
        operation = method + path[:1]
        until = time.monotonic() + timeout
        reply = self._server.request(method, self._leases + path, body, headers, timeout)
        if reply.status in (401, 403) and operation not in self._allowed:
            # An API server rejects all accounts while it is starting, so a rejection is only final once the server
            # reports that it is ready.
            ready = self._server.request("GET", "/readyz", None, headers, _left_s(until))
            if ready.status not in (200, 401):
                raise Unavailable(f"the API server is not ready: {reply}")
            reply = self._server.request(method, self._leases + path, body, headers, _left_s(until))
        if reply.status in (200, 201, 409) or (
            reply.status == 404 and reply.body.get("details", {}).get("kind") == "leases"
        ):
            self._allowed.add(operation)
            return reply
        # If this operation has succeeded before, the API server has probably restarted and not loaded its roles yet.
        if reply.status == 429 or (reply.status in (401, 403, 404) and operation in self._allowed):
            raise Unavailable(str(reply))
        if reply.status == 401:
            raise AuthenticationError(str(reply), "check the credentials of the kubeconfig or the pod")
        if reply.status == 403:
            raise UsageError(
                str(reply), f"apply this manifest in the namespace of your pods with kubectl apply -f:\n{self.setup()}"
            )
        if reply.status == 404:
            raise UsageError(str(reply), "create the Kubernetes namespace, or specify a different one in the URL")
        raise OSError(str(reply))

    def read(self, key: str, timeout: float) -> Seen:
        reply = self._request("GET", f"/{self._name(key)}", None, timeout)
        return Seen(None, None, reply.now) if reply.status == 404 else _seen(reply.body, reply.now)

    def swap(self, key: str, version: object | None, new: Document | None, timeout: float) -> tuple[bool, Seen]:
        name = self._name(key)
        expected = {"uid": version[0], "resourceVersion": version[1]} if isinstance(version, tuple) else {}
        if new is None:
            reply = self._request("DELETE", f"/{name}", {"preconditions": expected}, timeout)
        else:
            annotations = {"tenure/key": key, "tenure/document": new.value.decode()}
            labels = self._labels(key) | ({} if key.startswith(_CONTROLS) else {_NOT_A_CONTROL: "true"})
            lease = {
                "metadata": {"name": name, "labels": labels, "annotations": annotations, **expected},
                "spec": {"holderIdentity": new.holder},
            }
            reply = (
                self._request("PUT", f"/{name}", lease, timeout)
                if expected
                else self._request("POST", "", lease, timeout)
            )
        if reply.status >= 400:
            return False, self.read(key, timeout)
        return True, Seen(None, None, reply.now) if new is None else _seen(reply.body, reply.now)

    def scan(self, prefix: str, cursor: object | None, timeout: float) -> tuple[dict[str, Seen], object | None]:
        selector = self._selector(prefix)
        page = self._request(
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
