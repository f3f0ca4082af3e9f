"""Volumes for the kubelet stand-in: a provisioner, and the directories that a pod mounts."""

import base64
import os
import shutil
import stat
import tempfile
from pathlib import Path

from pod_spec import CannotStart

STORAGE_CLASS = "standard"
PROVISIONER = "stand-in.test/directory"


async def provision_volumes(api, root):
    """Create the default StorageClass, and then a directory for each of its claims."""
    annotations = {"storageclass.kubernetes.io/is-default-class": "true"}
    metadata = {"name": STORAGE_CLASS, "annotations": annotations}
    storage_class = {"metadata": metadata, "provisioner": PROVISIONER}
    await api.request("POST", "/apis/storage.k8s.io/v1/storageclasses", storage_class)
    async for event, claim in api.watch("persistentvolumeclaims"):
        spec, name = claim["spec"], f"pvc-{claim['metadata']['uid']}"
        if spec.get("storageClassName") != STORAGE_CLASS:
            continue
        directory = root / name
        if event == "DELETED" and directory.exists():
            await api.request("DELETE", f"/api/v1/persistentvolumes/{name}", allow=[404])
            shutil.rmtree(directory)
        elif event != "DELETED" and "volumeName" not in spec and not directory.exists():
            # This imitates the root of a new ext4 file system.
            (directory / "lost+found").mkdir(0o700, parents=True)
            directory.chmod(0o755)
            volume_spec = {
                "storageClassName": STORAGE_CLASS,
                "accessModes": spec["accessModes"],
                "capacity": spec["resources"]["requests"],
                "claimRef": {key: claim["metadata"][key] for key in ("namespace", "name", "uid")},
                "hostPath": {"path": str(directory)},
            }
            volume = {"metadata": {"name": name}, "spec": volume_spec}
            await api.request("POST", "/api/v1/persistentvolumes", volume)


def has_fs_group(path, group):
    return path.stat().st_gid == group and path.stat().st_mode & 0o2770 == 0o2770


def apply_fs_group(root, group, mask):
    """Give a group access to a tree, as the kubelet's pkg/volume/volume_linux.go does."""
    if group is None:
        return
    for path in [root, *root.rglob("*")]:
        os.lchown(path, -1, group)
        if not path.is_symlink():
            path.chmod(path.stat().st_mode | mask | (stat.S_ISGID | 0o110 if path.is_dir() else 0))


def swap_files(root, files, group):
    """Replace all files of a volume atomically, as the kubelet's AtomicWriter does."""
    version = Path(tempfile.mkdtemp(prefix="..", dir=root))
    version.chmod(0o755)
    for name, (content, mode) in files.items():
        (version / name).parent.mkdir(parents=True, exist_ok=True)
        (version / name).write_bytes(content)
        (version / name).chmod(mode)
    apply_fs_group(version, group, 0o440)
    (root / "..data_tmp").symlink_to(version.name)
    (root / "..data_tmp").replace(root / "..data")
    for path in version.iterdir():
        if not (root / path.name).is_symlink():
            (root / path.name).symlink_to(f"..data/{path.name}")
    for path in list(root.iterdir()):
        if not path.exists():  # The link's file is not in the new version.
            path.unlink()
        elif path != version and not path.is_symlink():
            shutil.rmtree(path)


class PodVolumes:
    """The volumes of one pod."""

    def __init__(self, api, pod, directory):
        self.api, self.spec, self.directory = api, pod["spec"], directory
        self.namespace = pod["metadata"]["namespace"]
        self.group = self.spec["securityContext"].get("fsGroup")
        self.paths = {}  # The directory of each prepared volume, by name.
        self.files = {}  # The current files of each secret or projected volume, by name.

    async def update(self):
        """Prepare the volumes that are missing, and apply changes of Secrets."""
        for volume in self.spec.get("volumes", []):
            name = volume["name"]
            if name not in self.paths:
                self.paths[name] = await self.prepare(volume)
            if volume.keys() & {"secret", "projected"}:
                files = await self.read_files(volume)
                if files != self.files.get(name):
                    swap_files(self.paths[name], files, self.group)
                    self.files[name] = files

    async def prepare(self, volume):
        if source := volume.get("persistentVolumeClaim"):
            claim = await self.api.get(
                self.namespace, "persistentvolumeclaims", source["claimName"]
            )
            if not claim or "volumeName" not in claim["spec"]:
                raise CannotStart("ContainerCreating", f"{source['claimName']} is not bound.")
            url = f"/api/v1/persistentvolumes/{claim['spec']['volumeName']}"
            path = Path((await self.api.request("GET", url))["spec"]["hostPath"]["path"])
            policy = self.spec["securityContext"].get("fsGroupChangePolicy")
            if policy == "OnRootMismatch" and has_fs_group(path, self.group):
                return path
        else:
            path = self.directory / "volumes" / volume["name"]
            path.mkdir(parents=True)
            path.chmod(0o777)
        apply_fs_group(path, self.group, 0o660)
        return path

    async def read_files(self, volume):
        """Return the content and the mode of each file, by relative path."""
        settings = volume.get("secret") or volume["projected"]
        files = {}
        for entry in settings.get("sources", [volume]):
            source = entry["secret"]
            name = source.get("secretName") or source["name"]
            secret = await self.api.get(self.namespace, "secrets", name)
            if secret is None:
                raise CannotStart("ContainerCreating", f"The Secret {name} does not exist.")
            for item in source.get("items") or [
                {"key": key, "path": key} for key in secret["data"]
            ]:
                content = base64.b64decode(secret["data"][item["key"]])
                files[item["path"]] = content, settings["defaultMode"]
        return files

    def build_mount_options(self):
        for mount in self.spec["containers"][0].get("volumeMounts", []):
            access = "ro" if mount.get("readOnly") or mount["name"] in self.files else "rw"
            root = self.paths[mount["name"]]
            path = root / mount.get("subPath", "")
            if not path.exists():  # The kubelet creates a subPath with the mode of the volume.
                path.mkdir()
                path.chmod(root.stat().st_mode)
            yield f"--volume={path}:{mount['mountPath']}:{access}"
