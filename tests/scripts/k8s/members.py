"""The release of deploy/helm/kctl."""

import base64
import uuid
from pathlib import Path

from commands import check, create, eventually, forwarded, query, run

HELM_ARGUMENTS = ("kctl", "deploy/helm/kctl", "--set", "image.repository=kctl-test", "--set-string", "image.tag=1")


def add_volume() -> None:
    """Does the work of a provisioner. A `local` volume honours fsGroup, like a cloud's disk."""
    name = f"disk-{uuid.uuid4().hex[:8]}"
    path = Path("/var/lib", name)
    path.mkdir()
    any_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    spec = {
        "capacity": {"storage": "2Gi"},
        "accessModes": ["ReadWriteOnce"],
        "local": {"path": str(path)},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [any_node]}},
    }
    create({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec})


def secrets() -> dict[str, dict[str, str]]:
    """The data of the release's Secrets, by name."""
    found = query("kubectl", "get", "secrets", "-l", "app.kubernetes.io/name=kctl")["items"]
    return {secret["metadata"]["name"]: secret["data"] for secret in found}


def install(tag: str) -> None:
    """Installs the chart with this image of kctl and logs in, as its notes say."""
    # This level rejects pods that could run as root or gain privileges.
    run("kubectl", "label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")
    for _ in range(3):
        add_volume()
    run("helm", "install", *HELM_ARGUMENTS, "--set-string", f"image.tag={tag}")
    run("kubectl", "rollout", "status", "statefulset/kctl")
    run("kubectl", "label", "namespace", "default", "pod-security.kubernetes.io/enforce-")

    token = base64.b64decode(secrets()["kctl-admin"]["token"]).decode()
    with forwarded("service/kctl", 7101) as address:
        run("kctl", "auth", "login", f"https://{address}", stdin=token)
    # A forwarded port ends with its pod, and the scenarios delete pods.
    run("kctl", "auth", "login", "https://kctl.default.svc.cluster.local:7101", stdin=token)
    await_voters(1, 2, 3)


def upgrade(*arguments: str) -> None:
    run("helm", "upgrade", *HELM_ARGUMENTS, "--reuse-values", *arguments)


def scale(count: int) -> None:
    def only_these_run() -> None:
        pods = query("kubectl", "get", "pods", "-l", "app.kubernetes.io/name=kctl")["items"]
        check(len(pods) == count, f"{len(pods)} members run instead of {count}")

    run("kubectl", "scale", "statefulset/kctl", "--replicas", str(count))
    eventually(only_these_run)


def await_voters(*ids: int) -> None:
    def are_voters() -> None:
        members = query("kctl", "cluster", "members")
        voters = [m["id"] for m in members if m["role"] == "voter" and m["state"] in ("leader", "follower")]
        check(sorted(voters) == sorted(ids), f"the voters are not {ids}: {members}")

    eventually(are_voters)
    run("kubectl", "rollout", "status", "statefulset/kctl")
