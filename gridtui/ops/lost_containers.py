"""Say which of root's running containers will not come back after a reboot.

A container comes back if a systemd unit starts it, if Swarm or Kubernetes replaces it, or by its restart policy:

- Docker applies the policies `always` and `unless-stopped` when its daemon starts, so that must start at boot. Its
  socket alone starts it only when someone calls it. Source: "Start containers automatically" in Docker's manual.
- podman has no daemon. Its unit podman-restart.service starts the containers that the unit's filter selects. That is
  the policy `always`, and in new releases also `unless-stopped`. Source: `--restart` in podman-run(1).
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from .._base.scripts import read_stripped_script
from ..model import clean
from ..monitor.probes.containers import Container

MAX_NAMES = 5
_DOCKER_UNITS = ("docker.service", "snap.docker.dockerd.service")
_PODMAN_UNIT = "podman-restart.service"
_LASTING_POLICIES = ("always", "unless-stopped")
_SCHEDULER_LABELS = ("com.docker.swarm.service.name", "io.kubernetes.pod.name")
_STARTING_VERBS = {"run", "start", "restart", "up"}


@dataclass(slots=True)
class Unit:
    """A systemd service that runs or calls Docker or podman."""

    name: str
    boots: bool = False
    """Whether it starts at boot."""
    folder: str = ""
    commands: list[str] = field(default_factory=list)

    def starts(self, container: Container, labels: Mapping[str, str]) -> bool:
        """Return whether this unit starts the container, as far as its commands and the container's labels show."""
        if labels.get("PODMAN_SYSTEMD_UNIT") == self.name:  # Quadlet and `podman generate systemd --new` set it
            return True
        return any(self._is_starting(command, container, labels) for command in self.commands)

    def _is_starting(self, command: str, container: Container, labels: Mapping[str, str]) -> bool:
        words = re.split(r"[\s=;]+", command)
        if _STARTING_VERBS.isdisjoint(words):
            return False
        if any(word == "compose" or word.endswith("-compose") for word in words):
            project_folder = labels.get("com.docker.compose.project.working_dir")
            folders = {self.folder, *words, *(word.rpartition("/")[0] for word in words)}
            return bool(project_folder) and project_folder in folders
        if "run" not in words:
            return container.name in words or any(word.startswith(container.id) for word in words)
        if "--name" in words[:-1]:
            return words[words.index("--name") + 1] == container.name
        # A container without a name of its own is known only by its image.
        return container.is_temporary and container.image in words


@dataclass(slots=True)
class BootFacts:
    """What lost_containers.sh has found on a node."""

    labels: dict[str, dict[str, str]] = field(default_factory=dict)
    """By the short id of a container."""
    units: dict[str, Unit] = field(default_factory=dict)
    is_complete: bool = False


def read_script() -> str:
    return read_stripped_script(Path(__file__).with_suffix(".sh"))


def list_arguments(containers: Sequence[Container]) -> list[str]:
    """Return the arguments of the script."""
    return ["gridtui-containers", *(f"{container.engine}:{container.id}" for container in containers)]


def parse_facts(output: str) -> BootFacts:
    """Parse the output of lost_containers.sh, which describes it."""
    facts = BootFacts()
    unit = Unit("")
    for line in output.splitlines():
        kind, _, text = line.partition(" ")
        match kind:
            case "labels":
                container_id, _, labels = text.partition(" ")
                facts.labels[container_id[:12]] = _parse_labels(labels)
            case "unit":
                unit = Unit(clean(text, 200))
                facts.units[unit.name] = unit
            case "boots":
                unit.boots = True
            case "folder":
                unit.folder = text.rstrip("/")
            case "command":
                unit.commands.append(text)
            case "end":
                facts.is_complete = True
    return facts


def _parse_labels(text: str) -> dict[str, str]:
    with suppress(ValueError, RecursionError):
        labels = json.loads(text)
        if isinstance(labels, dict):  # podman prints `null` if there are none
            return {key: str(value) for key, value in labels.items()}
    return {}


def describe_losses(running: Sequence[Container], facts: BootFacts) -> list[str]:
    """Return a warning for each container that a reboot removes or leaves stopped, and for an engine that stays off."""
    removed = []
    stopped = []
    left_to_engine: dict[str, list[str]] = {"docker": [], "podman": []}
    for container in running:
        labels = facts.labels.get(container.id, {})
        units = [unit for unit in facts.units.values() if unit.starts(container, labels)]
        if any(unit.boots for unit in units) or _is_pod_holder(container):
            continue
        is_scheduled = any(label in labels for label in _SCHEDULER_LABELS)
        reason = "" if is_scheduled else _explain_stop(container, units, facts)
        if container.is_temporary:
            removed.append(f"removes the container {container.name} (--rm)")
        elif not reason:
            left_to_engine[container.engine].append(container.name)
        else:
            stopped.append(f"stops the container {container.name}, {reason}")

    if len(stopped) > MAX_NAMES:
        stopped[MAX_NAMES:] = [f"stops {len(stopped) - MAX_NAMES} more"]
    return [*_warn_of_engines(left_to_engine, facts), *removed, *stopped]


def _is_pod_holder(container: Container) -> bool:
    """Whether podman runs this container only to hold a pod together. It starts with the pod's other containers."""
    return container.engine == "podman" and container.name.endswith("-infra")


def _explain_stop(container: Container, units: Sequence[Unit], facts: BootFacts) -> str:
    """Return why a container stays stopped even if its engine starts at boot, or "".

    `units` start the container, but do not start at boot.
    """
    policy = container.restart_policy
    if units and policy != "always":  # the unit stops it at the shutdown, which only `always` overrides
        return f"whose unit {units[0].name} does not start at boot"
    if policy == "on-failure":
        # Docker starts it only if it has exited with an error at the shutdown, and podman never does.
        return "whose restart policy on-failure is not meant for a reboot"
    if policy not in _LASTING_POLICIES:
        return "which has no restart policy"
    if container.engine == "podman" and policy not in _list_podman_policies(facts):
        return f"whose restart policy {policy} this podman ignores at boot"
    return ""


def _list_podman_policies(facts: BootFacts) -> Sequence[str]:
    """Return the restart policies whose containers podman-restart.service starts, once it is enabled."""
    commands = " ".join(facts.units.get(_PODMAN_UNIT, Unit("")).commands)
    # New releases have the filter should-start-on-boot instead, which covers both.
    return re.findall(r"restart-policy=([a-z-]+)", commands) or _LASTING_POLICIES


def _warn_of_engines(names: Mapping[str, Sequence[str]], facts: BootFacts) -> Iterator[str]:
    """Yield a warning for each engine that does not start at boot. `names` are the containers that depend on each."""
    if not facts.is_complete:
        yield "cannot tell which containers start at boot: the node's answer is incomplete"
        return
    docker_unit = next((name for name in _DOCKER_UNITS if name in facts.units), "")
    for engine, unit_name in (("docker", docker_unit), ("podman", _PODMAN_UNIT)):
        if not names[engine]:
            continue
        containers = _name_containers(names[engine])
        unit = facts.units.get(unit_name)
        if unit is None:
            yield f"may stop {containers}: cannot tell whether {engine} starts at boot"
        elif not unit.boots:
            yield f"stops {containers}, because {unit.name} does not start at boot (fix: systemctl enable {unit.name})"


def _name_containers(names: Sequence[str]) -> str:
    noun = "the container" if len(names) == 1 else "the containers"
    shown = ", ".join(sorted(names)[:MAX_NAMES])
    left_out = len(names) - MAX_NAMES
    return f"{noun} {shown} and {left_out} more" if left_out > 0 else f"{noun} {shown}"
