"""Renders the charts without a cluster, and checks the result."""

import base64
import hashlib
import json
import ssl
import tomllib
from pathlib import Path
from typing import Any

import yaml
from commands import check, rejected, run
from gateway import CHART

MEMBERS = ("helm", "template", "kctl", "deploy/helm/kctl")

Objects = dict[str, Any]


def render(*command: str) -> Objects:
    """The objects that a command prints, by KIND/NAME."""
    return {
        f"{found['kind']}/{found['metadata']['name']}": found for found in yaml.safe_load_all(run(*command)) if found
    }


def secret(objects: Objects, name: str, key: str) -> str:
    return base64.b64decode(objects[f"Secret/{name}"]["data"][key]).decode()


def configurations(objects: Objects) -> list[dict[str, Any]]:
    return [tomllib.loads(text) for _, text in sorted(objects["ConfigMap/kctl"]["data"].items())]


def members_pod(objects: Objects) -> Any:
    return objects["StatefulSet/kctl"]["spec"]["template"]


def test_the_chart_passes_lint_and_has_the_version_of_kctl() -> None:
    run("helm", "lint", "--strict", "deploy/helm/kctl")

    version = tomllib.loads(Path("Cargo.toml").read_text())["workspace"]["package"]["version"]
    image = members_pod(render(*MEMBERS))["spec"]["containers"][0]["image"]
    copier = yaml.safe_load(Path("deploy/helm/kong/common.yaml").read_text())["deployment"]["initContainers"][0][
        "image"
    ]
    check(image == copier == f"kctl:{version}", f"kctl is {version}, but the images are {image} and {copier}")


def test_tokens_pin_the_authority_and_name_the_members() -> None:
    # So many tokens have every byte value in their secrets and checksums.
    groups = [f"group-{number}" for number in range(200)]
    objects = render(*MEMBERS, "--namespace", "gateways", "--set", f"groups={{{','.join(groups)}}}")
    pin = hashlib.sha256(ssl.PEM_cert_to_DER_cert(secret(objects, "kctl-keys", "ca.crt"))).digest()
    urls = ",".join(member["grpc"] for member in configurations(objects)[0]["members"].values())
    check(urls.count(".kctl-members.gateways.svc.cluster.local:7101") == 3, f"the members are {urls}")

    random = set()
    for name, members in [("kctl-admin", ""), *((f"kctl-join-{group}", urls) for group in groups)]:
        token = base64.urlsafe_b64decode(secret(objects, name, "token").removeprefix("kctl_") + "==")
        body, checksum = token[:-4], token[-4:]
        check(checksum == hashlib.sha256(body).digest()[:4], f"{name} has a wrong checksum")
        check(body[30:] == pin + members.encode(), f"{name} has a wrong pin or wrong members")
        random.add(body[:30])
    check(len(random) == len(groups) + 1, "tokens share their secret")
    check(len(bytes.fromhex(secret(objects, "kctl-keys", "sealing.key"))) == 32, "the sealing key has not 32 bytes")


def test_members_start_a_cluster_together() -> None:
    for count in 1, 3, 5:
        objects = render(*MEMBERS, "--set", f"replicas={count}")
        files = configurations(objects)
        check([file["id"] for file in files] == list(range(1, count + 1)), f"wrong ids: {files}")
        check(
            all(file["members"] == files[0]["members"] and len(file["members"]) == count for file in files),
            f"wrong members: {files}",
        )
        check(("PodDisruptionBudget/kctl" in objects) == (count > 1), f"wrong disruption budget for {count}")


def test_a_replaced_member_joins_and_restarts_no_other() -> None:
    before, after = render(*MEMBERS), render(*MEMBERS, "--set", "joined.kctl-1=4,memberToken=kctl_abc")
    old, new = configurations(before)[1], configurations(after)[1]

    check(new["id"] == 4 and new["members"] == {"4": old["members"]["2"]}, f"wrong id or address: {new}")
    check(new["join"] == [old["members"][other]["grpc"] for other in "13"], f"wrong members to ask: {new}")
    check(new["data_dir"] != old["data_dir"], "the new member would open the store of the old one")
    check(members_pod(before) == members_pod(after), "the other members would restart")


def test_existing_secrets_replace_the_generated_ones() -> None:
    named = "existingSecrets.keys=a,existingSecrets.admin=b,existingSecrets.join.default=c"
    objects = render(*MEMBERS, "--set", named)
    check(not any(name.startswith("Secret/") for name in objects), f"Secrets are still created: {list(objects)}")

    volume = next(volume for volume in members_pod(objects)["spec"]["volumes"] if volume["name"] == "secrets")
    check(
        [source["secret"]["name"] for source in volume["projected"]["sources"]] == ["a", "b", "c"],
        f"wrong Secrets: {volume}",
    )


def test_the_webhook_reads_its_url_from_a_secret() -> None:
    check("webhook" not in configurations(render(*MEMBERS))[0], "there is a webhook by default")

    objects = render(*MEMBERS, "--set", "webhook.secret=chat,webhook.stalledAfter=1h")
    webhook = configurations(objects)[0]["webhook"]
    check(webhook == {"url_file": "/etc/kctl/secrets/webhook-url", "stalled_after": "1h"}, f"wrong table: {webhook}")
    volume = next(volume for volume in members_pod(objects)["spec"]["volumes"] if volume["name"] == "secrets")
    source = {"secret": {"name": "chat", "items": [{"key": "url", "path": "webhook-url"}]}}
    check(source in volume["projected"]["sources"], f"the Secret is not mounted: {volume}")


def test_members_prefer_other_machines_and_zones_but_need_none() -> None:
    def pod(*values: str) -> Any:
        return members_pod(render(*MEMBERS, *values))["spec"]

    labels = members_pod(render(*MEMBERS))["metadata"]["labels"]
    for spec in pod(), pod("--set-json", 'affinity={"nodeAffinity": {}}'), pod("--set", "affinity=null"):
        spread = {rule["topologyKey"]: rule for rule in spec["topologySpreadConstraints"]}
        check(set(spread) == {"topology.kubernetes.io/zone", "kubernetes.io/hostname"}, f"wrong keys: {spread}")
        for rule in spread.values():
            check(rule["whenUnsatisfiable"] == "ScheduleAnyway", f"this can keep a member pending: {rule}")
            check(rule["labelSelector"]["matchLabels"].items() <= labels.items(), f"this selects no member: {rule}")
        apart = list(spec["affinity"]["podAntiAffinity"])
        check(apart == ["preferredDuringSchedulingIgnoredDuringExecution"], f"wrong anti-affinity: {apart}")

    own = {
        "topologySpreadConstraints": [{"topologyKey": "rack"}],
        "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": []}},
        "priorityClassName": "gateways",
    }
    spec = pod(*(f"--set-json={key}={json.dumps(value)}" for key, value in own.items()))
    check({key: spec[key] for key in own} == own, f"the user's values were changed: {spec}")


def test_the_notes_warn_of_an_uninstall() -> None:
    notes = run("helm", "install", "--dry-run=client", *MEMBERS[2:]).partition("NOTES:")[2]
    check("Remove the hook" in notes and "helm uninstall kctl" in notes, f"no warning in: {notes}")


def test_best_effort_reaches_each_of_kongs_containers() -> None:
    values = [f"--values=deploy/helm/kong/{file}.yaml" for file in ("common", "postgres")]
    for more, wanted in ([], "false"), (["--set-string", "customEnv.KCTL_BEST_EFFORT=true"], "true"):
        for name, found in render("helm", "template", "kong", CHART, *values, *more).items():
            if found["kind"] not in ("Deployment", "Job"):
                continue
            pod = found["spec"]["template"]["spec"]
            for container in pod["initContainers"] + pod["containers"]:
                variables = {variable["name"]: variable.get("value") for variable in container.get("env", [])}
                if "BASH_ENV" in variables:
                    check(variables.get("KCTL_BEST_EFFORT") == wanted, f"{name}: {variables}")


def test_bad_values_are_rejected() -> None:
    for values, words in [
        ("replicas=2", "replicas"),
        ("replica=3", "replica"),
        ("groups={Edge_1}", "groups"),
        ("groups={a,a}", "groups"),
        ("memberToken=wrong", "memberToken"),
        ("fullnameOverride=My.Name", "cannot name a StatefulSet"),
        ("joined.kctl-1=3", "would both be member 3"),
        ("joined.kctl-7=9", "the pods are kctl-0, kctl-1, kctl-2"),
        ("existingSecrets.keys=mine", "cannot read ca.crt of the Secret mine"),
        ("existingSecrets.join.edge=mine", "add it to `groups`"),
    ]:
        rejected(*MEMBERS, "--set", values, saying=words)


def test_the_values_for_kong_reach_each_of_its_containers() -> None:
    secrets = render(*MEMBERS)
    for files in ["postgres"], ["dbless"], ["postgres", "hybrid-control-plane"], ["hybrid-data-plane"]:
        objects = render(
            "helm",
            "template",
            "kong",
            CHART,
            *(f"--values=deploy/helm/kong/{file}.yaml" for file in ["common", *files]),
        )
        pods = [
            found["spec"]["template"]["spec"] for found in objects.values() if found["kind"] in ("Deployment", "Job")
        ]
        check(pods, f"{files} give no pods")

        for pod in pods:
            check("kctl" in [container["name"] for container in pod["initContainers"]], f"{files}: nothing copies kctl")
            container = pod["containers"][0]
            variables = {variable["name"]: variable for variable in container["env"]}
            mounts = [mount["mountPath"] for mount in container["volumeMounts"]]
            check(str(Path(variables["BASH_ENV"]["value"]).parent) in mounts, f"{files}: the hook is not mounted")
            token = variables["KCTL_JOIN_TOKEN"]["valueFrom"]["secretKeyRef"]
            check(secret(secrets, token["name"], token["key"]).startswith("kctl_"), f"{files}: no join token")


if __name__ == "__main__":
    tests = [test for name, test in list(globals().items()) if name.startswith("test_")]
    for test in tests:
        print(test.__name__.removeprefix("test_").replace("_", " "), flush=True)
        test()
    print(f"{len(tests)} passed, 0 failed")
