"""The plugin `hello`: its operations, and checks of what the pods do with it."""

import contextlib
import functools
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import traffic
from commands import attempt, check, eventually, query, run, say
from gateway import Release, name

# Kong loads it, but it throws in every request. It passes the rehearsal, whose Kong listens on a Unix socket.
THROWS = (
    "if (kong.configuration.proxy_listeners[1] or {}).ip ~= 'unix' then\n"
    "  function Handler:access(conf) return conf.missing.field end\n"
    "end\n"
)
# Kong 3.8 moved this module.
NEEDS_FORMER_KONG = 'require "kong.tracing.propagation"\n'


def write(version: str, more: str = "") -> str:
    """Writes a release that puts its version into a header, and returns its directory."""
    directory = Path("hello")
    if not directory.exists():
        run("kctl", "plugin", "new", "hello")
    (directory / "kong/plugins/hello/handler.lua").write_text(
        f'local Handler = {{ PRIORITY = 870, VERSION = "{version}" }}\n'
        "function Handler:header_filter(conf) kong.response.set_header(conf.header, Handler.VERSION) end\n"
        f"{more}return Handler\n"
    )
    return f"./{directory}"


def install(version: str, *options: str, more: str = "") -> str:
    """Starts an install, and returns the id of its operation."""
    return str(query("kctl", "plugin", "install", write(version, more), "--all-nodes", "--detach", *options)["id"])


def remove(*options: str) -> str:
    """Starts the removal, and returns the id of its operation."""
    return str(query("kctl", "plugin", "remove", "hello", "--all-nodes", "--yes", "--detach", *options)["id"])


def status(operation: str) -> dict[str, Any]:
    # The exit code tells how the operation ended.
    done = attempt("kctl", "operation", "status", operation, "-o", "json")
    check(done.stdout, done.stderr)
    found: dict[str, Any] = json.loads(done.stdout)
    return found


def canary(operation: str) -> str:
    """Waits until a node has the new release, and returns its id."""

    def first() -> str:
        steps = [step for step in status(operation)["steps"] if step["name"] == "enable"]
        nodes = [node["node"] for step in steps for node in step["nodes"] if node["status"] == "verified"]
        check(nodes, "no node has loaded the release")
        return str(nodes[0])

    return eventually(first)


@contextlib.contextmanager
def during(operation: str, code: str | None = None) -> Iterator[None]:
    """Runs the block during the operation, which must then succeed by itself, or fail with `code`."""
    check(not status(operation)["finished_at"], "the operation ended before the test could disturb it")
    yield
    await_end(operation, code)


def await_pause(operation: str) -> None:
    eventually(lambda: check(status(operation)["phase"] == "Paused", "the operation is not paused"))


def await_end(operation: str, code: str | None = None) -> None:
    def ended() -> dict[str, Any]:
        found = status(operation)
        check(found["finished_at"], f"the operation is {found['phase']} and waits on {found['waiting_on']}")
        return found

    found = eventually(ended)
    shown = attempt("kctl", "operation", "status", operation).stdout
    if code is None:
        check(found["phase"] == "Succeeded", f"the operation did not succeed:\n{shown}")
    else:
        check(found["phase"] == "Failed" and code in shown, f"the operation did not fail with {code}:\n{shown}")
    say(f"  {found['kind']}: {found['phase']}")


def await_nodes(version: str | None, *releases: Release) -> None:
    """Waits until the nodes are exactly the pods of these releases, each with this version of the plugin, or none."""

    def match() -> None:
        pods = [name(pod) for release in releases for pod in release.pods()]
        wanted = sum(release.replicas for release in releases)
        nodes = query("kctl", "node", "list")
        check(len(nodes) == len(pods) == wanted, f"the nodes are {[node['id'] for node in nodes]}, the pods {pods}")
        for node in nodes:
            check(node["id"].startswith(tuple(pods)), f"{node['id']} is none of {pods}")
            check(node["state"] == "Live" and node["kong_state"] == "running", f"this node does not run: {node}")
            plugins = [(plugin["version"], plugin["state"]) for plugin in node["plugins"]]
            check(plugins == ([(version, "healthy")] if version else []), f"{node['id']} has {plugins}")

    eventually(match)


def await_answers(version: str | None, release: Release) -> None:
    """Waits until each pod answers with this version of the plugin, or without it."""

    def answers(pod: dict[str, Any]) -> None:
        answer = traffic.ask(f"{pod['status']['podIP']}:8000")
        check(answer == (200, version), f"{name(pod)} answers {answer} instead of {(200, version)}")

    for pod in release.ready_pods():
        eventually(functools.partial(answers, pod))
