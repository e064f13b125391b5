"""The modules of `dist/build`.

- `command`: compiles the binary, and generates its man pages and shell completions
- `tree`: the files that are installed with the binary
- `packages`: the archives, the installer, and the packages for apt, dnf and pip
- `image`: the container image
"""
