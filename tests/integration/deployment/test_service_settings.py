"""The units and manifests have the settings that systemd and Kubernetes need in production."""

import re
from pathlib import PurePosixPath

import pytest
import yaml

from tests.integration.deployment.manifests import FILES, read_image

STATEFUL = ["kubernetes.yaml", "shop/kubernetes-ring.yaml"]
MANIFESTS = [*STATEFUL, "shop/kubernetes-postgresql.yaml"]


def read(name, *, ipv6=False):
    """Return the template of a manifest's pods, its container, and its disruption budget."""
    text = (FILES / name).read_text()
    if ipv6:
        text = re.sub(r"(\w+): .* # with IPv6: (.*)", r"\1: \2", text)
    *_, controller, budget = yaml.safe_load_all(text)
    template = controller["spec"]["template"]
    return template, template["spec"]["containers"][0], budget


def variables_of(container):
    return {entry["name"]: entry.get("value") for entry in container["env"]}


@pytest.mark.parametrize("name", ["counter.service", "agent.service", "shop-worker.service"])
def test_a_unit_keeps_trying_and_prints_at_once(name):
    unit, service = (FILES / name).read_text().split("[Service]")
    assert "StartLimitIntervalSec=0" in unit.splitlines()
    assert {"Restart=always", "Environment=PYTHONUNBUFFERED=1"} <= set(service.splitlines())


def test_the_unit_keeps_its_locks_in_a_folder_that_lasts():
    text = (FILES / "counter.service").read_text()
    [folder] = re.findall(r"^Environment=CLUSTERKIT_LOCAL_DIR=/var/lib/(.+)", text, re.MULTILINE)
    assert folder in re.search(r"^StateDirectory=(.+)", text, re.MULTILINE)[1].split()


@pytest.mark.parametrize("name", STATEFUL)
def test_a_pod_keeps_its_locks_on_its_volume(name):
    _, container, _ = read(name)
    [volume] = [mount["mountPath"] for mount in container["volumeMounts"] if mount["name"] == "state"]
    assert PurePosixPath(variables_of(container)["CLUSTERKIT_LOCAL_DIR"]).is_relative_to(volume)


@pytest.mark.parametrize("name", MANIFESTS)
def test_a_drain_takes_one_pod_at_a_time(name):
    template, _, budget = read(name)
    assert budget["kind"] == "PodDisruptionBudget"
    assert budget["spec"] == {"maxUnavailable": 1, "selector": {"matchLabels": template["metadata"]["labels"]}}


@pytest.mark.parametrize("name", MANIFESTS)
def test_a_pod_meets_the_level_restricted(name):
    template, container, _ = read(name)
    pod = template["spec"]["securityContext"]
    assert (pod["runAsNonRoot"], pod["seccompProfile"]) == (True, {"type": "RuntimeDefault"})
    assert container["securityContext"] == {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}


def test_the_probes_suit_ipv6_and_a_cpu_limit():
    _, container, _ = read("kubernetes.yaml", ipv6=True)
    assert variables_of(container)["CLUSTERKIT_LISTEN"] == "[::]:7022"
    assert container["livenessProbe"]["exec"]["command"] == ["clusterkit", "-H", "::1", "ping"]
    assert min(container[probe]["timeoutSeconds"] for probe in ("readinessProbe", "livenessProbe")) >= 30


@pytest.mark.parametrize("name", ["Dockerfile", "shop/Dockerfile"])
def test_an_image_prints_at_once(name):
    assert read_image(FILES / name, FILES).variables["PYTHONUNBUFFERED"] == "1"
