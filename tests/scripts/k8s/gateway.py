"""Releases of Kong's chart, or of the one in kong/, with the values in deploy/helm/kong."""

import json
import os
import secrets
import shutil
import ssl
import urllib.error
import urllib.request
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from commands import Failure, check, create, eventually, forwarded, query, run

CHART = os.environ.get("KCTL_TEST_CHART") or "tests/scripts/k8s/kong"
REAL_IMAGE = os.environ.get("KCTL_TEST_IMAGE")
IMAGE = REAL_IMAGE or "kctl-test-stand-in:3.9.1"
FORMER_IMAGE = os.environ.get("KCTL_TEST_FORMER_IMAGE") if REAL_IMAGE else "kctl-test-stand-in:3.4.2"
# The stand-in's database is a directory that its nodes share.
DATASTORE = Path("/var/lib/datastore")

Pod = dict[str, Any]


@dataclass
class Release:
    name: str
    # Files in deploy/helm/kong, beside common.yaml.
    values: list[str]
    replicas: int
    image: str = IMAGE
    # The image of kctl that has the agent.
    agent_tag: str = "1"

    def install(self) -> None:
        run("helm", "install", *self._arguments())

    def upgrade(self) -> None:
        """Runs the migration jobs and replaces every pod."""
        run("helm", "upgrade", *self._arguments(), "--set-string", f"podAnnotations.upgrade={secrets.token_hex(4)}")

    def scale(self, replicas: int) -> None:
        self.replicas = replicas
        run("kubectl", "scale", f"deployment/{self.name}-kong", "--replicas", str(replicas))

    def uninstall(self) -> None:
        """Returns once the pods are gone, so that the next release of this name does not count them."""
        run("helm", "uninstall", self.name, "--cascade", "foreground")
        run("kubectl", "wait", "--for=delete", f"deployment/{self.name}-kong", "--timeout=180s")
        run("kubectl", "delete", "jobs", "--all")

    def pods(self) -> list[Pod]:
        """The pods of the gateway. Fails if a container of theirs has restarted."""
        selector = f"app.kubernetes.io/instance={self.name},app.kubernetes.io/component=app"
        pods: list[Pod] = query("kubectl", "get", "pods", "-l", selector)["items"]
        for pod in pods:
            for container in pod["status"].get("initContainerStatuses", []) + pod["status"].get(
                "containerStatuses", []
            ):
                # No Failure, which `eventually` would retry until the pod is gone.
                assert not container["restartCount"], f"{container['name']} of {name(pod)} has restarted"
        return pods

    def ready_pods(self) -> list[Pod]:
        """Waits until exactly the wanted pods exist and are ready."""

        def ready() -> list[Pod]:
            pods = self.pods()
            check(len(pods) == self.replicas, f"{self.name} has {len(pods)} pods instead of {self.replicas}")
            for pod in pods:
                is_ready = any(
                    c["type"] == "Ready" and c["status"] == "True" for c in pod["status"].get("conditions", [])
                )
                check(is_ready and "deletionTimestamp" not in pod["metadata"], f"{name(pod)} is not ready")
            return pods

        return eventually(ready)

    def proxy(self) -> str:
        address: str = query("kubectl", "get", f"service/{self.name}-kong-proxy")["spec"]["clusterIP"]
        return address

    def _arguments(self) -> list[str]:
        arguments = [self.name, CHART]
        for file in ["common", *self.values]:
            arguments += ["-f", f"deploy/helm/kong/{file}.yaml"]

        settings = [f"replicaCount={self.replicas}", f"deployment.initContainers[0].image=kctl-test:{self.agent_tag}"]
        repository, tag = self.image.rsplit(":", 1)
        arguments += ["--set-string", f"image.repository={repository},image.tag={tag},env.anonymous_reports=off"]
        if not REAL_IMAGE:
            settings += [
                "env.pg_host=/datastore",
                "deployment.userDefinedVolumes[1].name=datastore",
                f"deployment.userDefinedVolumes[1].hostPath.path={DATASTORE}",
                "deployment.userDefinedVolumeMounts[1].name=datastore",
                "deployment.userDefinedVolumeMounts[1].mountPath=/datastore",
            ]
        return [*arguments, "--set", ",".join(settings)]


def name(pod: Pod) -> str:
    return str(pod["metadata"]["name"])


def admin(pod: Pod, path: str, body: dict[str, Any]) -> None:
    """Posts to the Admin API, which listens only inside the pod."""
    # Kong made its certificate itself.
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE

    with forwarded(f"pod/{name(pod)}", 8444) as address:
        headers = {"Content-Type": "application/json"}
        request = urllib.request.Request(f"https://{address}{path}", json.dumps(body).encode(), headers)
        try:
            urllib.request.urlopen(request, timeout=30, context=context).close()
        except urllib.error.HTTPError as error:
            raise Failure(f"POST {path} on {name(pod)}: {error.code} {error.read().decode()}") from error


def start_database() -> None:
    """Starts an empty database for postgres.yaml."""
    password = secrets.token_hex(16)
    create(
        {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": "kong-postgres"},
            "stringData": {"password": password},
        }
    )

    if not REAL_IMAGE:
        shutil.rmtree(DATASTORE, ignore_errors=True)
        DATASTORE.mkdir()
        os.chown(DATASTORE, 1000, 1000)
        return

    container = {
        "name": "postgres",
        "image": os.environ.get("KCTL_TEST_PG_IMAGE") or "postgres:15",
        "env": [{"name": "POSTGRES_USER", "value": "kong"}, {"name": "POSTGRES_PASSWORD", "value": password}],
        "readinessProbe": {"tcpSocket": {"port": 5432}, "periodSeconds": 2},
    }
    metadata = {"name": "postgres", "labels": {"app": "postgres"}}
    run("kubectl", "delete", "pod/postgres", "--ignore-not-found", "--now")
    create(
        {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": [container]}},
        {
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": metadata,
            "spec": {"selector": metadata["labels"], "ports": [{"port": 5432}]},
        },
    )
    run("kubectl", "wait", "pod/postgres", "--for", "condition=Ready", "--timeout", "4m")


def create_cluster_certificate() -> None:
    """Runs the commands of hybrid-control-plane.yaml."""
    key = "-newkey ec -pkeyopt ec_paramgen_curve:secp384r1 -keyout cluster.key"
    run(*f"openssl req -x509 -nodes {key} -days 1095 -subj /CN=kong_clustering -out cluster.crt".split())
    run(*"kubectl create secret tls kong-cluster-cert --cert cluster.crt --key cluster.key".split())
