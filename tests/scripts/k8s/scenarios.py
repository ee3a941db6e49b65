"""The scenarios of tests/scripts/kubernetes. They run one after another, on one release of the members."""

import functools
import os
import sys
import time
import traceback
from collections.abc import Callable
from typing import Any

import gateway
import members
import plugin
import traffic
from commands import Failure, attempt, check, eventually, query, rejected, run, say
from gateway import Release, name
from traffic import ROUTE, SERVICE, Traffic

# Keeps an operation running while pods come and go.
BAKE = ("--bake", "10s")


def upgrade() -> None:
    """`helm upgrade` from a released kctl, as the manual says, under traffic and with a paused change."""
    gateway.start_database()
    kong = Release("kong", ["postgres"], replicas=2, agent_tag="released")
    kong.install()
    add_route(kong)
    plugin.await_nodes(None, kong)
    plugin.await_end(plugin.install("0.1.0"))
    configure()
    plugin.await_answers("0.1.0", kong)
    proxy = await_proxy(kong)

    with Traffic(proxy):
        paused = plugin.install("0.2.0", "--waves", "1,100%", "--pause-after", "1")
        plugin.await_pause(paused)

        say("the members")
        members.upgrade()
        run("kubectl", "rollout", "status", "statefulset/kctl")
        members.await_voters(1, 2, 3)
        rejected("kctl", "config", "set", "hello", "header=X-other", "--route", "demo", "--yes", saying="FORMAT_MISMATCH")

        say("a new pod with the released agent")
        kong.scale(3)
        kong.ready_pods()

        say("the agents")
        kong.agent_tag = "1"
        kong.upgrade()
        run("kubectl", "rollout", "status", "deployment/kong-kong")
        kong.ready_pods()

        say("the paused change")
        run("kctl", "operation", "promote", paused, "--detach")
        # The canary was replaced, and its successor needs its own approval.
        plugin.canary(paused)
        plugin.await_pause(paused)
        run("kctl", "operation", "promote", paused, "--detach")
        plugin.await_end(paused)
        plugin.await_answers("0.2.0", kong)
        plugin.await_end(plugin.remove())
        plugin.await_nodes(None, kong)

    uninstall(kong)


def postgres() -> None:
    """The life of a plugin under traffic, while pods come and go."""
    gateway.start_database()
    kong = Release("kong", ["postgres"], replicas=2)
    kong.install()
    first_pods = {name(pod) for pod in kong.ready_pods()}
    add_route(kong)
    plugin.await_answers(None, kong)
    # The job and wait-for-db have run, and are no nodes.
    plugin.await_nodes(None, kong)
    proxy = await_proxy(kong)

    def settle(version: str | None) -> None:
        plugin.await_answers(version, kong)
        plugin.await_nodes(version, kong)

    say("install, while scaling from 2 to 4 pods")
    with Traffic(proxy):
        with plugin.during(plugin.install("0.1.0", *BAKE)):
            kong.scale(4)
        plugin.await_nodes("0.1.0", kong)
        configure()
        settle("0.1.0")
    pods = {name(pod) for pod in kong.pods()}
    check(first_pods < pods, "the install replaced pods")

    say("upgrade, while its first pod is deleted")
    with Traffic(proxy):
        operation = plugin.install("0.2.0", *BAKE)
        canary = plugin.canary(operation)
        deleted = next(pod for pod in pods if canary.startswith(pod))
        with plugin.during(operation):
            run("kubectl", "delete", "pod", deleted, "--wait=false")
        settle("0.2.0")
    check(pods - {name(pod) for pod in kong.pods()} == {deleted}, "the upgrade replaced pods")

    say("throwing upgrade, while scaling from 4 pods to 1")
    with Traffic(proxy, statuses=(200, 500)):
        with plugin.during(plugin.install("0.3.0", *BAKE, more=plugin.THROWS), code="PLUGIN_THROWS"):
            kong.scale(1)
        settle("0.2.0")

    say("a new pod, while only one member runs")
    with Traffic(proxy):
        members.scale(1)
        kong.scale(2)
        plugin.await_answers("0.2.0", kong)
        members.scale(3)
        members.await_voters(1, 2, 3)
        settle("0.2.0")

    say("removal, during helm upgrade")
    with Traffic(proxy):
        with plugin.during(plugin.remove(*BAKE)):
            kong.upgrade()
        run("kubectl", "rollout", "status", "deployment/kong-kong")
        settle(None)

    uninstall(kong)


def dbless() -> None:
    """A removal waits until the posted configuration no longer uses the plugin."""
    kong = Release("kong", ["dbless"], replicas=2)
    kong.install()
    plugin.await_nodes(None, kong)

    def post(*plugins: str) -> None:
        service = {**SERVICE, "routes": [ROUTE], "plugins": [{"name": used} for used in plugins]}
        for pod in kong.pods():
            gateway.admin(pod, "/config", {"_format_version": "3.0", "services": [service]})

    eventually(post)
    plugin.await_answers(None, kong)
    proxy = await_proxy(kong)

    say("install and upgrade")
    with Traffic(proxy):
        plugin.await_end(plugin.install("1.0.0"))
        post("hello")
        plugin.await_answers("1.0.0", kong)
        plugin.await_end(plugin.install("1.1.0"))
        plugin.await_answers("1.1.0", kong)

    say("removal")
    with Traffic(proxy):
        operation = plugin.remove()
        eventually(
            lambda: check("DECLARED" in str(plugin.status(operation)["waiting_on"]), "the removal does not wait")
        )
        plugin.await_answers("1.1.0", kong)
        with plugin.during(operation):
            post()
        plugin.await_answers(None, kong)
        plugin.await_nodes(None, kong)

    uninstall(kong)


def hybrid() -> None:
    """A control plane and its data planes are one group."""
    gateway.start_database()
    gateway.create_cluster_certificate()
    control = Release("kong-cp", ["postgres", "hybrid-control-plane"], replicas=1)
    data = Release("kong-dp", ["hybrid-data-plane"], replicas=1)
    control.install()
    data.install()
    add_route(control)
    plugin.await_answers(None, data)
    plugin.await_nodes(None, control, data)

    with Traffic(await_proxy(data)):
        say("install, and a second data plane")
        plugin.await_end(plugin.install("2.0.0"))
        configure()
        data.scale(2)
        plugin.await_answers("2.0.0", data)
        plugin.await_nodes("2.0.0", control, data)

        say("removal")
        plugin.await_end(plugin.remove())
        plugin.await_answers(None, data)
        plugin.await_nodes(None, control, data)

    uninstall(control, data)


def image() -> None:
    """An image of Kong that cannot load the plugin is named in the status, and a new release mends the rollout."""
    if not gateway.FORMER_IMAGE:
        say("skipped without KCTL_TEST_FORMER_IMAGE")
        return

    def attention() -> list[dict[str, Any]]:
        return [item for item in query("kctl", "status")["attention"] if item["code"] == "START_FAILED"]

    def runs_another_kong(former: str) -> None:
        nodes = [node for node in query("kctl", "node", "list") if node["kong_version"] != former]
        check(any(node["kong_state"] == "running" for node in nodes), f"the new nodes are {nodes}")

    gateway.start_database()
    for major, shape in enumerate(["dbless", "postgres"], start=3):
        kong = Release("kong", [shape], replicas=1, image=gateway.FORMER_IMAGE)
        kong.install()
        plugin.await_nodes(None, kong)
        plugin.await_end(plugin.install(f"{major}.0.0", more=plugin.NEEDS_FORMER_KONG))
        former = query("kctl", "node", "list")[0]["kong_version"]

        say(f"{shape}: upgrade the image")
        kong.image, begun = gateway.IMAGE, time.monotonic()
        kong.upgrade()
        eventually(lambda: check("kong.tracing.propagation" in str(attention()), "the status does not name the pod"))
        say(f"  named {time.monotonic() - begun:.0f} s after the start of helm upgrade: {attention()[0]['message']}")

        plugin.await_end(plugin.install(f"{major}.1.0"))
        check(not attention(), "the status still names the former release")
        eventually(functools.partial(runs_another_kong, former))
        plugin.await_end(plugin.remove())
        uninstall(kong)


def members_change() -> None:
    """The members' chart keeps its Secrets, and replaces a member."""
    say("upgrade with another group")
    before = members.secrets()
    members.upgrade("--set", "groups={default,edge}")
    members.await_voters(1, 2, 3)
    after = members.secrets()
    check(after.pop("kctl-join-edge", None) and after == before, "the upgrade changed Secrets")
    rejected("helm", "upgrade", *members.HELM_ARGUMENTS, "--set", "replicas=5", saying="needs an entry in `joined`")
    rejected("helm", "upgrade", *members.HELM_ARGUMENTS, "--set", "replicas=1", saying="kctl cluster remove")

    say("replace a member and its volume")
    run("kctl", "cluster", "remove", "2", "--yes")
    token = query("kctl", "cluster", "token", "create")["token"]
    members.upgrade("--set", f"joined.kctl-1=4,memberToken={token}")
    members.add_volume()
    run("kubectl", "delete", "pvc/data-kctl-1", "pod/kctl-1")
    members.await_voters(1, 3, 4)
    rejected("helm", "upgrade", *members.HELM_ARGUMENTS, saying="needs an entry in `joined`")

    say("uninstall, and install on the same volumes")
    run("helm", "uninstall", "kctl", "--wait", "--cascade", "foreground")
    run("helm", "install", *members.HELM_ARGUMENTS, "--set", "joined.kctl-1=4")
    members.await_voters(1, 3, 4)
    check(before.items() <= members.secrets().items(), "the new release changed Secrets")


def add_route(kong: Release) -> None:
    pod = kong.ready_pods()[0]
    gateway.admin(pod, "/services", SERVICE)
    gateway.admin(pod, "/services/demo/routes", ROUTE)


def await_proxy(kong: Release) -> str:
    """The address of the proxy's Service, once kube-proxy leads it to the pods."""
    proxy = kong.proxy()
    eventually(lambda: traffic.ask(proxy))
    return proxy


def configure() -> None:
    run("kctl", "config", "set", "hello", f"header={traffic.HEADER}", "--route", "demo", "--yes")


def uninstall(*releases: Release) -> None:
    for release in releases:
        release.uninstall()
    plugin.await_nodes(None)


def show_cluster() -> None:
    """Prints what may explain a failure."""
    commands = [["kubectl", "get", "pods"], ["kubectl", "events", "--types", "Warning"], ["kctl", "status"]]
    for pod in attempt("kubectl", "get", "pods", "-o", "name").stdout.split():
        logs = ["kubectl", "logs", pod, "--all-containers", "--ignore-errors"]
        commands += [logs, [*logs, "--previous"]]

    for command in commands:
        done = attempt(*command)
        lines = [line for line in done.stdout.splitlines() if ' HTTP/1.1" ' not in line and not line.startswith("error: previous")]
        if lines:
            print(f"--- {' '.join(command)}", *lines[-40:], sep="\n")


# `upgrade` is first, because it needs the released members. `members` is last, because it changes the ids.
SCENARIOS: dict[str, Callable[[], None]] = {
    "upgrade": upgrade,
    "postgres": postgres,
    "dbless": dbless,
    "hybrid": hybrid,
    "image": image,
    "members": members_change,
}


def main(arguments: list[str]) -> None:
    if unknown := set(arguments) - set(SCENARIOS):
        sys.exit(f"there is no scenario {min(unknown)}; choose from: {', '.join(SCENARIOS)}")

    has_released = bool(os.environ.get("KCTL_TEST_RELEASED"))
    chosen = arguments or [title for title in SCENARIOS if title != "upgrade" or has_released]
    if "upgrade" in chosen and not has_released:
        sys.exit("the scenario upgrade needs KCTL_TEST_RELEASED")

    passed = 0
    try:
        members.install("released" if "upgrade" in chosen else "1")
        for title, scenario in SCENARIOS.items():
            if title in chosen:
                say(f"== {title}")
                scenario()
                passed += 1
    except (Failure, AssertionError, OSError):
        show_cluster()
        traceback.print_exc(file=sys.stdout)
        print(f"{passed} passed, 1 failed")
        sys.exit(1)
    say("done")
    print(f"{passed} passed, 0 failed")


if __name__ == "__main__":
    main(sys.argv[1:])
