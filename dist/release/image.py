"""Builds the container image without a container engine. It holds the binary, a non-root user and the CA certificates.

The result is an OCI layout archive, which `docker load`, `podman load`, `skopeo` and `ctr images import` accept.
"""

from __future__ import annotations

import hashlib
import json
import re
import subprocess
from pathlib import Path

from .command import Release, machine_of
from .tree import ROOT, Files, tar_archive

# This UID is unlikely to exist on the host. It is numeric so that Kubernetes can verify `runAsNonRoot`.
USER = 10001
ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}
CA_BUNDLE = Path("/etc/ssl/certs/ca-certificates.crt")


def libraries(binary: Path) -> Files:
    """Returns the shared libraries of a dynamically linked binary, such as a test build."""
    if not machine_of(binary)[1]:
        return {}
    listed = subprocess.run(["ldd", binary], capture_output=True, text=True, check=True).stdout
    return {path[1:]: (Path(path).read_bytes(), 0o755) for path in re.findall(r"(/\S+) \(0x", listed)}


def root(release: Release) -> Files:
    """Returns the image's files. The binary writes only to /data and /tmp, so the root file system can be read-only."""
    if not CA_BUNDLE.is_file():
        raise SystemExit(f"cannot build the image: the CA bundle {CA_BUNDLE} is missing; on Debian, run apt install ca-certificates")
    return {
        "usr/bin/streamkeeper": (release.binary.read_bytes(), 0o755),
        **{f"usr/lib/streamkeeper/{jar.name}": (jar.read_bytes(), 0o644) for jar in release.jars},
        "etc/passwd": (f"root:x:0:0::/:/sbin/nologin\nstreamkeeper:x:{USER}:{USER}::/data:/sbin/nologin\n".encode(), 0o644),
        "etc/group": (f"root:x:0:\nstreamkeeper:x:{USER}:\n".encode(), 0o644),
        "etc/ssl/certs/ca-certificates.crt": (CA_BUNDLE.read_bytes(), 0o644),
        "usr/share/doc/streamkeeper/LICENSE": ((ROOT / "LICENSE").read_bytes(), 0o644),
        **libraries(release.binary),
        "data/": (b"", 0o700),
        "tmp/": (b"", 0o1777),
    }


def configuration(release: Release) -> dict[str, object]:
    """Returns the runtime configuration. The default command starts a standalone cluster with its web UI on port 8081."""
    labels = {"org.opencontainers.image.title": "streamkeeper", "org.opencontainers.image.version": release.version, "org.opencontainers.image.licenses": "Apache-2.0"}
    if release.address:
        labels["org.opencontainers.image.source"] = release.address
    return {
        "User": f"{USER}:{USER}",
        "ExposedPorts": {"8081/tcp": {}},
        "Env": ["PATH=/usr/bin", "HOME=/data"],
        "Entrypoint": ["/usr/bin/streamkeeper"],
        "Cmd": ["standalone", "--data-dir", "/data/cluster", "--set", "rest.bind-address=0.0.0.0"],
        "Volumes": {"/data": {}},
        "WorkingDir": "/data",
        "Labels": labels,
    }


def build(release: Release) -> list[Path]:
    """Writes the archive."""
    layer = tar_archive(root(release), owners={"data": USER})
    blobs: Files = {}

    def blob(content: bytes, media_type: str) -> dict[str, object]:
        digest = hashlib.sha256(content).hexdigest()
        blobs[f"blobs/sha256/{digest}"] = (content, 0o644)
        return {"mediaType": f"application/vnd.oci.image.{media_type}", "digest": f"sha256:{digest}", "size": len(content)}

    def as_json(value: object) -> bytes:
        return json.dumps(value, separators=(",", ":")).encode()

    layers = [blob(release.gzip(layer), "layer.v1.tar+gzip")]
    rootfs = {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]}
    config = blob(
        as_json({"architecture": ARCHITECTURE[release.machine], "os": "linux", "config": configuration(release), "rootfs": rootfs, "history": [{"created_by": "dist/build"}]}),
        "config.v1+json",
    )
    manifest = blob(as_json({"schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json", "config": config, "layers": layers}), "manifest.v1+json")
    name = f"streamkeeper:{release.version}"
    manifest["annotations"] = {"io.containerd.image.name": f"docker.io/library/{name}", "org.opencontainers.image.ref.name": release.version}

    def blob_path(descriptor: dict[str, object]) -> str:
        return f"blobs/{str(descriptor['digest']).replace(':', '/')}"

    index = {"schemaVersion": 2, "mediaType": "application/vnd.oci.image.index.v1+json", "manifests": [manifest]}
    # Docker's legacy manifest, for engines that do not support the OCI layout.
    legacy_manifest = [{"Config": blob_path(config), "RepoTags": [name], "Layers": [blob_path(each) for each in layers]}]
    tree = {"oci-layout": (as_json({"imageLayoutVersion": "1.0.0"}), 0o644), "index.json": (as_json(index), 0o644), "manifest.json": (as_json(legacy_manifest), 0o644), **blobs}
    path = release.out / f"streamkeeper-{release.version}-{release.machine}-image.tar"
    path.write_bytes(tar_archive(tree))
    return [path]
