"""Archives, and packages for apt, dnf and pip."""

from __future__ import annotations

import io
import os
import shutil
import subprocess
import tarfile
import tempfile
from pathlib import Path

from build_wheel import build_wheel

from .command import Release
from .tree import DIST, Files, files, packed

SUMMARY = "Flink SQL and ZooKeeper in one program, without a JVM"
# As each package manager calls the processors.
DEBIAN = {"x86_64": "amd64", "aarch64": "arm64"}
SYSTEMD = DIST / "systemd"


def archive(release: Release) -> list[Path]:
    """What is unpacked into any directory, or by install.sh."""
    name = f"streamkeeper-{release.version}-{release.machine}-linux"
    path = release.out / f"{name}.tar.gz"
    path.write_bytes(release.gzip(packed({f"{name}/{path}": file for path, file in files(release).items()})))
    return [path]


def wheel(release: Release) -> list[Path]:
    """For pip."""
    os.environ |= {"STREAMKEEPER_BINARY": str(release.binary), "STREAMKEEPER_COMPRESSION": str(release.level)}
    return [release.out / build_wheel(str(release.out))]


def installer(release: Release) -> list[Path]:
    """install.sh, which knows where the project is."""
    path = release.out / "install.sh"
    path.write_text((DIST / "install.sh").read_text().replace("@ADDRESS@", release.address))
    path.chmod(0o755)
    return [path]


def kubernetes(release: Release) -> list[Path]:
    """The manifests, with this version's image."""
    name = f"streamkeeper-{release.version}-kubernetes"
    texts = {path: path.read_text().replace("newTag: latest", f"newTag: {release.version}") for path in sorted((DIST / "kubernetes").rglob("*.yaml"))}
    tree = {f"{name}/{path.relative_to(DIST / 'kubernetes')}": (text.encode(), 0o644) for path, text in texts.items()}
    path = release.out / f"{name}.tar.gz"
    path.write_bytes(release.gzip(packed(tree)))
    return [path]


def _system(release: Release) -> Files:
    """All files of a package, by their absolute paths: the services and their configuration too."""
    tree = {f"usr/{path}": file for path, file in files(release).items()}
    places = {"usr/lib/systemd/system": "*.service", "usr/lib/sysusers.d": "streamkeeper.conf", "etc/streamkeeper": "*.yaml", "usr/lib/streamkeeper": "restart"}
    for place, pattern in places.items():
        for path in sorted(SYSTEMD.glob(pattern)):
            tree[f"{place}/{path.name}"] = (path.read_bytes(), 0o755 if path.name == "restart" else 0o644)
    tree["etc/streamkeeper/zoo.cfg"] = ((SYSTEMD / "zoo.cfg").read_bytes(), 0o644)
    return tree


def _configuration(tree: Files) -> list[str]:
    return [f"/{path}" for path in tree if path.startswith("etc/")]


def _laid(tree: Files, root: Path) -> None:
    with tarfile.open(fileobj=io.BytesIO(packed(tree))) as packed_tree:
        packed_tree.extractall(root, filter="fully_trusted")


def deb(release: Release) -> list[Path]:
    """For apt and dpkg."""
    if not shutil.which("dpkg-deb"):
        raise SystemExit("the package for Debian needs dpkg-deb")
    # Debian's zsh looks elsewhere than others.
    tree = {path.replace("/zsh/site-functions/", "/zsh/vendor-completions/"): file for path, file in _system(release).items()}
    machine = DEBIAN[release.machine]
    control = {
        "Package": "streamkeeper",
        "Version": release.version,
        "Architecture": machine,
        "Maintainer": f"Streamkeeper's developers <{release.address or 'see the project'}>",
        "Installed-Size": str(sum(len(content) for content, _ in tree.values()) // 1024),
        "Pre-Depends": "passwd",
        "Suggests": "python3",
        "Section": "database",
        "Priority": "optional",
        **({"Homepage": release.address} if release.address else {}),
        "Description": SUMMARY,
    }
    tree["DEBIAN/control"] = ("".join(f"{key}: {value}\n" for key, value in control.items()).encode(), 0o644)
    tree["DEBIAN/conffiles"] = ("".join(f"{path}\n" for path in _configuration(tree)).encode(), 0o644)
    for script in ("postinst", "prerm", "postrm"):
        tree[f"DEBIAN/{script}"] = ((SYSTEMD / f"debian-{script}").read_bytes(), 0o755)
    path = release.out / f"streamkeeper_{release.version}_{machine}.deb"
    with tempfile.TemporaryDirectory() as root:
        _laid(tree, Path(root))
        subprocess.run(["dpkg-deb", "--root-owner-group", "-Zgzip", f"-z{release.level}", "--build", root, path], check=True, stdout=subprocess.DEVNULL)
    return [path]


def rpm(release: Release) -> list[Path]:
    """For dnf, yum and zypper."""
    if not shutil.which("rpmbuild"):
        raise SystemExit("the RPM needs rpmbuild: on Debian, apt install rpm")
    tree = _system(release)
    with tempfile.TemporaryDirectory() as directory:
        root, spec = Path(directory, "root"), Path(directory, "streamkeeper.spec")
        _laid(tree, root)
        configuration = _configuration(tree)
        listed = [f"%config(noreplace) {path}" if path in configuration else f"/{path}" for path in tree]
        filled = (SYSTEMD / "streamkeeper.spec").read_text()
        known = {"VERSION": release.version, "SUMMARY": SUMMARY, "ADDRESS": release.address or "https://example.invalid", "ROOT": str(root), "FILES": "\n".join(listed)}
        for key, value in known.items():
            filled = filled.replace(f"@{key}@", value)
        spec.write_text(filled)
        command = ["rpmbuild", "-bb", "--target", f"{release.machine}-linux", "--define", f"_topdir {directory}/made", "--define", f"_binary_payload w{release.level}.gzdio", str(spec)]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            raise SystemExit(done.stderr)
        (made,) = Path(directory, "made/RPMS").rglob("*.rpm")
        return [Path(shutil.move(made, release.out / made.name))]
