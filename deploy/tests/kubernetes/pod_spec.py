"""Translation of a pod's specification into arguments of `docker run`."""

import base64
import re

PROBE_KINDS = ("startupProbe", "readinessProbe", "livenessProbe")
PROBE_FIELDS = """httpGet periodSeconds timeoutSeconds successThreshold failureThreshold
    terminationGracePeriodSeconds"""
SECURITY_FIELDS = "runAsUser runAsGroup runAsNonRoot seccompProfile"
# For each path in the specification, the fields that the stand-in or the control plane implements.
SUPPORTED_FIELDS = {
    "spec": """containers volumes securityContext restartPolicy terminationGracePeriodSeconds
        hostname subdomain dnsPolicy enableServiceLinks nodeName nodeSelector affinity tolerations
        topologySpreadConstraints schedulerName priority priorityClassName preemptionPolicy
        serviceAccount serviceAccountName automountServiceAccountToken imagePullSecrets""",
    "spec.securityContext": f"{SECURITY_FIELDS} fsGroup fsGroupChangePolicy",
    "spec.volumes": "name persistentVolumeClaim emptyDir secret projected",
    "spec.volumes.persistentVolumeClaim": "claimName",
    "spec.volumes.projected.sources": "secret",
    "spec.volumes.secret": "secretName items defaultMode",
    "spec.containers": f"""name image imagePullPolicy args env ports resources
        volumeMounts securityContext lifecycle terminationMessagePath terminationMessagePolicy
        {" ".join(PROBE_KINDS)}""",
    "spec.containers.securityContext": f"""{SECURITY_FIELDS} readOnlyRootFilesystem capabilities
        allowPrivilegeEscalation""",
    "spec.containers.securityContext.capabilities": "drop",
    "spec.containers.ports": "name containerPort protocol",
    "spec.containers.env.valueFrom": "fieldRef secretKeyRef",
    "spec.containers.volumeMounts": "name mountPath readOnly subPath",
    "spec.containers.lifecycle": "preStop",
    "spec.containers.lifecycle.preStop": "exec",
    **{f"spec.containers.{kind}": PROBE_FIELDS for kind in PROBE_KINDS},
    **{f"spec.containers.{kind}.httpGet": "path port scheme" for kind in PROBE_KINDS},
}
# Fields of which the stand-in implements only one value.
REQUIRED_VALUES = {
    "automountServiceAccountToken": False,
    "dnsPolicy": "ClusterFirst",
    "enableServiceLinks": False,
    "restartPolicy": "Always",
}


class CannotStart(Exception):
    """A condition that keeps a container waiting. The arguments are a reason and a message."""


def find_unsupported_fields(value, path):
    if isinstance(value, list):
        for item in value:
            yield from find_unsupported_fields(item, path)
    elif isinstance(value, dict):
        for field, item in value.items():
            if path in SUPPORTED_FIELDS and field not in SUPPORTED_FIELDS[path].split():
                yield f"{path}.{field}"
            yield from find_unsupported_fields(item, f"{path}.{field}")


def check_supported(spec):
    features = list(find_unsupported_fields(spec, "spec"))
    if len(spec["containers"]) > 1:
        features.append("several containers")
    features += [f"this {key}" for key, value in REQUIRED_VALUES.items() if spec.get(key) != value]
    if features:
        raise CannotStart("UnsupportedByStandIn", f"The stand-in lacks {', '.join(features)}.")


def expand(text, environment):
    """Replace $(NAME) and $$. As in Kubernetes, a reference to an unknown name stays unchanged."""
    return re.sub(
        r"\$\$|\$\(([^)]*)\)",
        lambda match: "$" if match[0] == "$$" else environment.get(match[1], match[0]),
        text,
    )


async def build_environment(api, pod):
    namespace, environment = pod["metadata"]["namespace"], {}
    for variable in pod["spec"]["containers"][0].get("env", []):
        name, source = variable["name"], variable.get("valueFrom", {})
        if "fieldRef" in source:
            section, field = source["fieldRef"]["fieldPath"].split(".")
            environment[name] = pod[section][field]
        elif reference := source.get("secretKeyRef"):
            secret = await api.get(namespace, "secrets", reference["name"]) or {}
            if reference["key"] in secret.get("data", {}):
                environment[name] = base64.b64decode(secret["data"][reference["key"]]).decode()
            elif not reference.get("optional"):
                raise CannotStart("CreateContainerConfigError", f"Missing Secret key: {reference}")
        else:
            environment[name] = expand(variable.get("value", ""), environment)
    return environment


def build_security_options(spec, image_user):
    context = spec["securityContext"] | spec["containers"][0].get("securityContext", {})
    user = str(context.get("runAsUser", image_user.partition(":")[0] or 0))
    if context.get("runAsNonRoot") and not (user.isdigit() and int(user)):
        raise CannotStart("CreateContainerConfigError", f"runAsNonRoot rejects the user {user}.")
    if context.get("seccompProfile", {}).get("type", "RuntimeDefault") != "RuntimeDefault":
        raise CannotStart("UnsupportedByStandIn", "The only seccomp profile is RuntimeDefault.")
    options = [f"--cap-drop={name}" for name in context.get("capabilities", {}).get("drop", [])]
    if "runAsGroup" in context:
        options.append(f"--user={user}:{context['runAsGroup']}")
    elif "runAsUser" in context:
        options.append(f"--user={user}")
    if "fsGroup" in context:
        options.append(f"--group-add={context['fsGroup']}")
    if context.get("readOnlyRootFilesystem"):
        options.append("--read-only")
    if context.get("allowPrivilegeEscalation") is False:
        options.append("--security-opt=no-new-privileges")
    return options


async def build_run_arguments(api, pod, image_user):
    """Return the options, the image and the command. The caller adds the network and the mounts."""
    container = pod["spec"]["containers"][0]
    environment = await build_environment(api, pod)
    options = build_security_options(pod["spec"], image_user)
    options += [f"--env={name}={value}" for name, value in environment.items()]
    if limit := container["resources"].get("limits", {}).get("memory"):
        options += [f"--memory={limit}B", f"--memory-swap={limit}B"]  # Docker writes 1Gi as 1GiB.
    arguments = [expand(argument, environment) for argument in container.get("args", [])]
    return [*options, container["image"], *arguments]
