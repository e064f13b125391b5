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
from .tree import DIST, Files, files, tar_archive

SUMMARY = "Flink SQL and ZooKeeper in one program, without a JVM"
# Debian's names for the CPU architectures.
DEBIAN = {"x86_64": "amd64", "aarch64": "arm64"}
SYSTEMD = DIST / "systemd"


def archive(release: Release, suffix: str = "") -> list[Path]:
    """Builds the relocatable archive, which install.sh downloads."""
    name = f"streamkeeper-{release.version}-{release.machine}-linux{suffix}"
    path = release.out / f"{name}.tar.gz"
    path.write_bytes(release.gzip(tar_archive({f"{name}/{path}": file for path, file in files(release).items()})))
    return [path]


def wheel(release: Release) -> list[Path]:
    """Builds the wheel for pip."""
    os.environ |= {"STREAMKEEPER_BINARY": str(release.binary), "STREAMKEEPER_COMPRESSION": str(release.level)}
    os.environ["STREAMKEEPER_WHEEL_JARS"] = os.pathsep.join(map(str, release.jars))
    return [release.out / build_wheel(str(release.out))]


def installer(release: Release) -> list[Path]:
    """Writes install.sh with the project's URL filled in."""
    path = release.out / "install.sh"
    path.write_text((DIST / "install.sh").read_text().replace("@ADDRESS@", release.address))
    path.chmod(0o755)
    return [path]


def kubernetes(release: Release) -> list[Path]:
    """Builds the archive of Kubernetes manifests, pinned to this version's image."""
    name = f"streamkeeper-{release.version}-kubernetes"
    sources = sorted(path for path in (DIST / "kubernetes").rglob("*") if path.is_file() and not path.name.startswith("."))
    texts = {path: path.read_text().replace("newTag: latest", f'newTag: "{release.version}"') for path in sources}
    tree = {f"{name}/{path.relative_to(DIST / 'kubernetes')}": (text.encode(), 0o644) for path, text in texts.items()}
    path = release.out / f"{name}.tar.gz"
    path.write_bytes(release.gzip(tar_archive(tree)))
    return [path]


def _system_files(release: Release) -> Files:
    """Returns the files of a system package, including the systemd units and their configuration, keyed by their paths under /."""
    tree = {f"usr/{path}": file for path, file in files(release).items()}
    for directory, patterns, mode in [
        ("usr/lib/systemd/system", ["*.service"], 0o644),
        ("usr/lib/sysusers.d", ["streamkeeper.conf"], 0o644),
        ("usr/lib/streamkeeper", ["start", "restart"], 0o755),
        ("etc/streamkeeper", ["streamkeeper.yaml", "zoo.cfg"], 0o644),
    ]:
        tree |= {f"{directory}/{path.name}": (path.read_bytes(), mode) for pattern in patterns for path in sorted(SYSTEMD.glob(pattern))}
    return tree


def _config_paths(tree: Files) -> list[str]:
    return [f"/{path}" for path in tree if path.startswith("etc/")]


def _write_tree(tree: Files, root: Path) -> None:
    with tarfile.open(fileobj=io.BytesIO(tar_archive(tree))) as packed_tree:
        packed_tree.extractall(root, filter="fully_trusted")


def deb(release: Release) -> list[Path]:
    """Builds the package for apt and dpkg."""
    if not shutil.which("dpkg-deb"):
        raise SystemExit("cannot build the Debian package: dpkg-deb is not installed")
    # Debian's zsh loads completions from a different directory.
    tree = {path.replace("/zsh/site-functions/", "/zsh/vendor-completions/"): file for path, file in _system_files(release).items()}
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
    tree["DEBIAN/conffiles"] = ("".join(f"{path}\n" for path in _config_paths(tree)).encode(), 0o644)
    for script in ("postinst", "prerm", "postrm"):
        tree[f"DEBIAN/{script}"] = ((SYSTEMD / f"debian-{script}").read_bytes(), 0o755)
    path = release.out / f"streamkeeper_{release.version}_{machine}.deb"
    with tempfile.TemporaryDirectory() as root:
        _write_tree(tree, Path(root))
        subprocess.run(["dpkg-deb", "--root-owner-group", "-Zgzip", f"-z{release.level}", "--build", root, path], check=True, stdout=subprocess.DEVNULL)
    return [path]


def rpm(release: Release) -> list[Path]:
    """Builds the package for dnf, yum and zypper."""
    if not shutil.which("rpmbuild"):
        raise SystemExit("cannot build the RPM: rpmbuild is not installed; on Debian, run apt install rpm")
    tree = _system_files(release)
    with tempfile.TemporaryDirectory() as directory:
        root, spec = Path(directory, "root"), Path(directory, "streamkeeper.spec")
        _write_tree(tree, root)
        configuration = _config_paths(tree)
        listed = [f"%config(noreplace) {path}" if path in configuration else f"/{path}" for path in tree]
        filled = (SYSTEMD / "streamkeeper.spec").read_text()
        placeholders = {"VERSION": release.version, "SUMMARY": SUMMARY, "ADDRESS": release.address or "https://example.invalid", "ROOT": str(root), "FILES": "\n".join(listed)}
        for key, value in placeholders.items():
            filled = filled.replace(f"@{key}@", value)
        spec.write_text(filled)
        command = ["rpmbuild", "-bb", "--target", f"{release.machine}-linux", "--define", f"_topdir {directory}/rpmbuild", "--define", f"_binary_payload w{release.level}.gzdio", str(spec)]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        if result.returncode:
            raise SystemExit(result.stderr)
        (package,) = Path(directory, "rpmbuild/RPMS").rglob("*.rpm")
        return [Path(shutil.move(package, release.out / package.name))]
