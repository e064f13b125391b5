#!/bin/sh
# Installs the streamkeeper command for the current user, without root:
#
#     curl -fsSL ADDRESS/releases/latest/download/install.sh | sh
#
# A specific version:           … | sh -s -- 0.2.0
# A prefix other than ~/.local: … | PREFIX=/opt/streamkeeper sh
set -eu

# Only the last line runs anything, so a truncated download of this script has no effect.
install() {
    address=${STREAMKEEPER_ADDRESS:-@ADDRESS@}
    prefix=${PREFIX:-$HOME/.local}
    version=${1:-}
    [ -n "$address" ] || fail "set STREAMKEEPER_ADDRESS to the project's URL, such as https://example.com/streamkeeper"
    [ "$(uname -s)" = Linux ] || fail "prebuilt binaries exist only for Linux; to build one with cargo, see docs/install.md"
    case $(uname -m) in
    x86_64 | amd64) machine=x86_64 ;;
    aarch64 | arm64) machine=aarch64 ;;
    *) fail "there is no prebuilt binary for the architecture $(uname -m); to build one with cargo, see docs/install.md" ;;
    esac
    if [ -n "$version" ]; then release_url=$address/releases/download/v${version#v}; else release_url=$address/releases/latest/download; fi

    temp_dir=$(mktemp -d)
    trap 'rm -rf "$temp_dir"' EXIT
    fetch "$release_url/SHA256SUMS" "$temp_dir/SHA256SUMS"
    name=$(sed -n "s/^[0-9a-f]*  \(streamkeeper-.*-$machine-linux\.tar\.gz\)\$/\1/p" "$temp_dir/SHA256SUMS")
    [ -n "$name" ] || fail "$release_url has no archive for $machine"
    echo "Downloading $name"
    fetch "$release_url/$name" "$temp_dir/$name"
    # The options of `sha256sum -c` differ between GNU and BusyBox, so compare the line instead.
    checksum=$(cd "$temp_dir" && sha256sum "$name") || fail "cannot verify $name: sha256sum failed or is not installed"
    grep -qxF "$checksum" "$temp_dir/SHA256SUMS" ||
        fail "$name is corrupt: its checksum does not match SHA256SUMS. Nothing was installed; run the installer again"

    mkdir -p "$prefix"
    tar -xzf "$temp_dir/$name" -C "$temp_dir"
    # Unlink first: a running binary cannot be overwritten, and its processes keep the old file.
    rm -f "$prefix/bin/streamkeeper"
    cp -R "$temp_dir/${name%.tar.gz}/." "$prefix/"
    echo "Installed $("$prefix/bin/streamkeeper" --version)"
    echo "  binary:        $prefix/bin/streamkeeper"
    echo "  documentation: $prefix/share/doc/streamkeeper"
    case :$PATH: in
    *":$prefix/bin:"*) ;;
    *) echo "Add it to your PATH:  export PATH=$prefix/bin:\$PATH" ;;
    esac
    echo "Try it:               streamkeeper example"
}

fetch() {
    if command -v curl >/dev/null; then
        curl -fsSL --retry 3 -o "$2" "$1" || fail "cannot download $1"
    elif command -v wget >/dev/null; then
        wget -q -O "$2" "$1" || fail "cannot download $1"
    else
        fail "cannot download $1: install curl or wget"
    fi
}

fail() {
    echo "error: $*" >&2
    exit 1
}

install "$@"
