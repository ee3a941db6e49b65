"""Runs programs and waits for conditions."""

import contextlib
import json
import re
import subprocess
import time
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

T = TypeVar("T")

# Seconds for one command or condition. Generous, because a whole Kubernetes shares the machine.
LIMIT = 300

_begun = time.monotonic()


class Failure(Exception):
    """A check of the test did not hold."""


def check(holds: object, message: str) -> None:
    if not holds:
        raise Failure(message)


def say(message: str) -> None:
    print(f"{time.monotonic() - _begun:5.0f} s  {message}", flush=True)


def attempt(*command: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
    """Runs a command that may fail."""
    try:
        return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=LIMIT, check=False)
    except subprocess.TimeoutExpired as error:
        raise Failure(f"`{' '.join(command)}` did not end within {LIMIT} s") from error


def run(*command: str, stdin: str = "") -> str:
    """Runs a command that must succeed, and returns its output."""
    done = attempt(*command, stdin=stdin)
    check(done.returncode == 0, f"`{' '.join(command)}` exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


def rejected(*command: str, saying: str) -> None:
    """Runs a command that must fail with these words."""
    done = attempt(*command)
    check(done.returncode != 0, f"`{' '.join(command)}` succeeded")
    check(saying in done.stderr, f"`{' '.join(command)}` did not say {saying!r}:\n{done.stderr}")


def query(*command: str) -> Any:
    """The answer of kctl or kubectl, from its JSON."""
    return json.loads(run(*command, "-o", "json"))


def eventually(condition: Callable[[], T]) -> T:
    """Repeats a function until it raises no failure and no error of the network."""
    end = time.monotonic() + LIMIT
    while True:
        try:
            return condition()
        except (Failure, OSError) as error:
            if time.monotonic() > end:
                raise Failure(f"after {LIMIT} s: {error}") from error
        time.sleep(1)


def create(*objects: dict[str, Any]) -> None:
    run("kubectl", "apply", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


@contextlib.contextmanager
def forwarded(target: str, port: int) -> Iterator[str]:
    """The local address of a port of a pod or a Service."""
    command = ["kubectl", "port-forward", target, f":{port}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as kubectl:
        try:
            address = re.search(r"127\.0\.0\.1:\d+", kubectl.stdout.readline() if kubectl.stdout else "")
            if not address:
                raise Failure(f"cannot forward port {port} of {target}")
            yield address[0]
        finally:
            kubectl.kill()
